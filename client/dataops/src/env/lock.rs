//! Lock files: which one counts, which tool reads it, and what it says about Python and local files. Pure.

use std::path::Path;

pub(super) const PYTHON_VERSION: &str = ".python-version";
pub(super) const PYPROJECT: &str = "pyproject.toml";
/// Conda's lock files, and then its specifications.
const CONDA_FILES: [&str; 5] =
    ["conda-lock.yml", "conda-lock.yaml", CONDA_EXPLICIT, "environment.yml", "environment.yaml"];
const CONDA_EXPLICIT: &str =
    if cfg!(target_arch = "aarch64") { "conda-linux-aarch64.lock" } else { "conda-linux-64.lock" };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tool {
    /// `uv sync`.
    UvProject,
    /// `uv pip install`.
    Pip,
    Conda,
}

/// A local file or directory that a lock file names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Local {
    /// Further requirements or constraints, relative to the file that names them.
    Requirements(String),
    /// A package or a directory of packages, relative to the top directory.
    Package(String),
}

/// The file that describes a directory.
pub(super) fn choose<'a>(names: &[&'a str]) -> Result<&'a str, &'static str> {
    let like = |prefix: &str, suffix: &str| {
        let exact = names.iter().find(|name| **name == format!("{prefix}{suffix}"));
        let mut similar = names.iter().filter(|name| name.starts_with(prefix) && name.ends_with(suffix));
        exact.or(similar.next().filter(|_| similar.next().is_none())).copied()
    };
    match like("pylock", ".toml").or_else(|| like("requirements", ".txt")).or_else(|| conda_file(names)) {
        _ if names.contains(&"uv.lock") && names.contains(&PYPROJECT) => Ok("uv.lock"),
        Some(file) => Ok(file),
        None if names.contains(&"uv.lock") => Err("its uv.lock needs the pyproject.toml beside it"),
        None if names.contains(&"oci-layout") => {
            Err("it is an OCI image: run it with a container engine, from a mount")
        }
        None => Err("it has no uv.lock, pylock.toml, requirements.txt, environment.yml or conda-lock.yml"),
    }
}

pub(super) fn conda_file(names: &[&str]) -> Option<&'static str> {
    CONDA_FILES.into_iter().find(|file| names.contains(file))
}

/// Whether a file's name is that of a lock file of some tool.
pub(super) fn may_be_lock_file(name: &str) -> bool {
    ["txt", "in", "lock", "toml", "yml", "yaml"].contains(&extension(name))
}

pub(super) fn tool(name: &str, text: &str) -> Option<Tool> {
    match extension(name) {
        "yml" | "yaml" => Some(Tool::Conda),
        _ if text.lines().any(|line| line.trim() == "@EXPLICIT") => Some(Tool::Conda),
        _ if name == "uv.lock" => Some(Tool::UvProject),
        "txt" | "in" => Some(Tool::Pip),
        _ if name.starts_with("pylock") || name.starts_with("requirements") => Some(Tool::Pip),
        _ => None,
    }
}

/// A name under which micromamba recognises a file's format.
pub(super) fn conda_name(name: &str, text: &str) -> &'static str {
    match extension(name) {
        "yml" | "yaml" if text.lines().any(|line| line.starts_with("package:")) => ".weft-lock.yml",
        "yml" | "yaml" => ".weft-environment.yml",
        _ => ".weft-explicit.txt",
    }
}

fn extension(name: &str) -> &str {
    Path::new(name).extension().and_then(|extension| extension.to_str()).unwrap_or_default()
}

/// Whether uv takes the text for a version, such as `3.12` or `pypy@3.10`, and not for a path or pyenv's name.
pub(super) fn is_python_version(text: &str) -> bool {
    let number = ["cpython", "pypy", "graalpy", "python"].iter().find_map(|name| text.strip_prefix(name));
    let number = number.map_or(text, |number| number.trim_start_matches(['@', '-']));
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || ".+".contains(letter);
    (number == "3" || number.starts_with("3.") || number.starts_with("2.")) && number.chars().all(is_allowed)
}

/// The version in a `.python-version`.
pub(super) fn pinned_python(text: &str) -> Option<String> {
    let first = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'))?;
    is_python_version(first).then(|| first.into())
}

/// The version of the package `python` in a conda file.
pub(super) fn conda_python(text: &str) -> Option<String> {
    let version = |line: &str| {
        let spec = line.trim().strip_prefix("- ").map(|spec| spec.trim_matches(['"', '\'', ' ']));
        let from_spec =
            spec.and_then(|spec| spec.rsplit("::").next()?.strip_prefix("python")?.strip_prefix(['=', ' ']));
        let rest = from_spec.or_else(|| line.rsplit_once("/python-").map(|(_, rest)| rest))?;

        let number = rest.trim_start_matches(['=', ' ']).split(|it: char| !it.is_ascii_digit() && it != '.').next()?;
        Some(number.trim_end_matches('.').to_string()).filter(|number| is_python_version(number))
    };
    text.lines().find_map(version)
}

/// The versions that a `uv.lock` or a `pylock.toml` allows.
pub(super) fn requires_python(text: &str) -> Option<String> {
    Some(text.parse::<toml::Table>().ok()?.get("requires-python")?.as_str()?.into())
}

pub(super) fn locals(name: &str, text: &str) -> Vec<Local> {
    match tool(name, text) {
        Some(Tool::Conda) => pip_section(text).iter().filter_map(|line| local_of_requirement(line)).collect(),
        Some(Tool::UvProject) => locals_of_toml(text),
        Some(Tool::Pip) if extension(name) == "toml" => locals_of_toml(text),
        Some(Tool::Pip) | None => text.replace("\\\n", " ").lines().filter_map(local_of_requirement).collect(),
    }
}

/// The items below `- pip:`.
fn pip_section(text: &str) -> Vec<&str> {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut lines = text.lines().filter(|line| line.trim_start().starts_with('-'));
    let Some(start) = lines.find(|line| line.trim_start_matches([' ', '-']).starts_with("pip:")) else {
        return Vec::new();
    };
    let items = lines.take_while(|line| indent(line) > indent(start));
    items.map(|line| line.trim()[1..].trim_matches([' ', '"', '\''])).collect()
}

fn local_of_requirement(line: &str) -> Option<Local> {
    let line = line.split(" #").next()?.trim();
    let option = |names: [&str; 2]| {
        let value = line.strip_prefix(names[1]).and_then(|rest| rest.strip_prefix(['=', ' ', '\t']));
        Some(value.or_else(|| line.strip_prefix(names[0]))?.trim().trim_matches(['"', '\'']))
    };
    if let Some(file) = option(["-r", "--requirement"]).or_else(|| option(["-c", "--constraint"])) {
        return local_path(file).map(Local::Requirements);
    }

    let named = option(["-e", "--editable"]).or_else(|| option(["-f", "--find-links"]));
    let requirement = named.unwrap_or(line).split([';', '[']).next()?.split(" --").next()?.trim();
    let target = line.split_once(" @ ").and_then(|(_, target)| target.split([';', ' ']).next()).unwrap_or(requirement);

    let is_archive = [".whl", ".tar.gz", ".zip"].iter().any(|ending| target.ends_with(ending));
    let is_path = target.starts_with('.') || target.starts_with("file:") || target.contains('/') || is_archive;
    let is_other = named.is_none() && line.starts_with(['-', '#']);
    local_path(target).filter(|_| !is_other && (named.is_some() || is_path)).map(Local::Package)
}

/// `None` for a remote URL, and for a path with a variable.
fn local_path(target: &str) -> Option<String> {
    let Some(url) = target.strip_prefix("file:") else {
        return (!target.is_empty() && !target.contains([':', '$'])).then(|| target.into());
    };
    let path = url.strip_prefix("//").unwrap_or(url).split('#').next()?;
    Some(urlencoding::decode(path).ok()?.into_owned()).filter(|path| !path.contains('$'))
}

/// The directories of the members of a uv workspace that its root depends on, directly or not. A root that is no
/// project stands for all members.
pub(super) fn needed_members(text: &str) -> Vec<String> {
    let Ok(lock) = text.parse::<toml::Table>() else { return Vec::new() };
    let members = items(lock.get("manifest").and_then(|manifest| manifest.get("members")));
    let packages = items(lock.get("package"));

    let root = packages.iter().find(|package| project_dir(package) == Some("."));
    let mut needed: Vec<&toml::Value> = root.and_then(|root| root.get("name")).into_iter().collect();
    if root.is_none() {
        needed.extend(members);
    }

    let mut dirs = Vec::new();
    let mut next = 0;
    while let Some(name) = needed.get(next).copied() {
        next += 1;
        for package in packages.iter().filter(|package| package.get("name") == Some(name)) {
            let dir = package.get("source").and_then(|source| source.get("editable")?.as_str());
            dirs.extend(dir.filter(|dir| *dir != "." && members.contains(name)).map(String::from));

            let mut edges: Vec<&toml::Value> = items(package.get("dependencies")).iter().collect();
            let is_root = project_dir(package) == Some(".");
            let groups = package.get(if is_root { "dev-dependencies" } else { "optional-dependencies" });
            for group in groups.and_then(toml::Value::as_table).into_iter().flat_map(toml::Table::values) {
                edges.extend(items(Some(group)));
            }
            for other in edges.into_iter().filter_map(|edge| edge.get("name")) {
                if !needed.contains(&other) {
                    needed.push(other);
                }
            }
        }
    }
    dirs
}

fn project_dir(package: &toml::Value) -> Option<&str> {
    let source = package.get("source")?;
    source.get("editable").or_else(|| source.get("virtual"))?.as_str()
}

fn items(array: Option<&toml::Value>) -> &[toml::Value] {
    array.and_then(toml::Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

/// The members of a uv workspace are left to [`needed_members`].
fn locals_of_toml(text: &str) -> Vec<Local> {
    let Ok(lock) = text.parse::<toml::Table>() else { return Vec::new() };
    let members = lock.get("manifest").and_then(|manifest| manifest.get("members")?.as_array());
    let packages = lock.get("package").or(lock.get("packages")).and_then(toml::Value::as_array);

    let path_of = |package: &toml::Value| {
        let at = |table: &str, key: &str| package.get(table)?.get(key)?.as_str();
        let is_member = members.is_some_and(|members| package.get("name").is_some_and(|name| members.contains(name)));
        let of_uv = ["path", "directory", "editable"].iter().find_map(|key| at("source", key));
        let of_pylock = ["directory", "archive"].iter().find_map(|table| at(table, "path"));
        of_uv.filter(|path| *path != "." && !is_member).or(of_pylock).map(|path| Local::Package(path.into()))
    };
    packages.into_iter().flatten().filter_map(path_of).collect()
}

/// A relative path from the top directory; `None` if it leads out of it.
pub(super) fn resolve(dir: &str, path: &str) -> Option<String> {
    let mut parts = Vec::new();
    for part in dir.split('/').chain(path.split('/')) {
        match part {
            "" | "." => {}
            ".." => _ = parts.pop()?,
            name => parts.push(name),
        }
    }
    Some(parts.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_exact_lock_file_is_used() {
        assert_eq!(choose(&["pyproject.toml", "requirements.txt", "uv.lock"]), Ok("uv.lock"));
        assert_eq!(choose(&["pylock.toml", "requirements.txt"]), Ok("pylock.toml"));
        assert_eq!(choose(&["requirements-dev.txt", "requirements.txt"]), Ok("requirements.txt"));
        assert_eq!(choose(&["requirements-gpu.txt"]), Ok("requirements-gpu.txt"));
        assert_eq!(choose(&["conda-lock.yml", "environment.yml"]), Ok("conda-lock.yml"));
        assert!(choose(&["requirements-a.txt", "requirements-b.txt"]).is_err());
        assert!(choose(&["uv.lock"]).unwrap_err().contains("pyproject.toml"));
        assert!(choose(&["index.json", "oci-layout"]).unwrap_err().contains("OCI"));

        assert_eq!(tool("spec.txt", "# platform: linux-64\n@EXPLICIT\n"), Some(Tool::Conda));
        assert_eq!(tool("poetry.lock", ""), None);
    }

    #[test]
    fn local_files_are_found_in_each_notation() {
        let requirements = |path: &str| Local::Requirements(path.into());
        let package = |path: &str| Local::Package(path.into());
        let text = "-r base.txt # shared\n--constraint=c.txt\n-e .[dev]\n./a.whl ; os_name == 'posix'\n-f wheels\n\
            b[x] @ file:///tmp/b%20c\nnumpy==2 \\\n --hash=sha256:00\n# via -r x.in\n-i https://x/simple\n\
            c @ git+https://x/c.git\n-r https://x/r.txt\n--require-hashes\n";
        let packages = [".", "./a.whl", "wheels", "/tmp/b c"].map(package);
        assert_eq!(locals("r.txt", text), [&["base.txt", "c.txt"].map(requirements)[..], &packages].concat());

        let conda = "dependencies:\n  - pip\n  - pip:\n    - -r pip.txt\n    - six\n  - conda-forge/linux-64::r-base\n";
        assert_eq!(locals("environment.yml", conda), [requirements("pip.txt")]);
        let uv = "[[package]]\nname = 'p'\nsource = { editable = '.' }\n[[package]]\nsource = { directory = '../l' }";
        assert_eq!(locals("uv.lock", uv), [package("../l")]);

        assert_eq!(resolve("a/b", "../c.txt").as_deref(), Some("a/c.txt"));
        assert_eq!(resolve("", "../c.txt"), None);
    }

    #[test]
    fn a_workspace_needs_the_members_that_its_root_depends_on() {
        let lock = "manifest.members = ['a', 'b', 'c', 'p']\npackage = [\n\
            { name = 'a', source.editable = 'libs/a', dependencies = [{ name = 'b' }] },\n\
            { name = 'b', source.editable = 'b', dependencies = [{ name = 'a' }] },\n\
            { name = 'c', source.editable = 'c' },\n\
            { name = 'p', source.virtual = '.', dependencies = [{ name = 'a' }] },\n]";
        assert_eq!(needed_members(lock), ["libs/a", "b"]);
        assert_eq!(needed_members(&lock.replace("'.'", "'p'")), ["libs/a", "b", "c"]);
    }

    #[test]
    fn python_versions_are_told_from_other_text() {
        assert_eq!(pinned_python("# pinned\n 3.12 \n").as_deref(), Some("3.12"));
        assert_eq!(["my-venv", "3.11.4/envs/x", "system", ""].map(pinned_python), [None, None, None, None]);

        for text in
            ["- python-dateutil=2.9\n- python=3.12.*", "- conda-forge::python ==3.12", "https://x/python-3.12-h0.conda"]
        {
            assert_eq!(conda_python(text).as_deref(), Some("3.12"), "{text}");
        }
        assert_eq!(conda_python("- python>=3.9\n- r-base=4.4"), None);
    }

    proptest::proptest! {
        #[test]
        fn a_reference_never_resolves_out_of_the_tree(text in r"(-r|-e|- pip:|  - |file:| @ |\.\.|[./aé\n#\[ ]){0,12}") {
            for local in [locals("r.txt", &text), locals("e.yml", &text)].concat() {
                let (Local::Requirements(path) | Local::Package(path)) = local;
                proptest::prop_assert!(resolve("d", &path).is_none_or(|path| path.split('/').all(|part| part != "..")));
            }
        }
    }
}
