//! POSIX path resolution without I/O: `.`, `..` and symbolic links. The caller looks up each name.

use bytes::Bytes;

use crate::refusal::Refusal;

/// The most symbolic links on one path, as on Linux.
pub const MAX_SYMLINKS: u32 = 40;

/// The state of a resolution. `T` is what the caller knows of an entry. `..` retraces the way taken, and stays at the root.
#[derive(Debug)]
pub struct PathWalk<T> {
    /// The entries from below the root down to the current one.
    trail: Vec<T>,
    /// A stack of components.
    left: Vec<Bytes>,
    links: u32,
    has_escaped: bool,
}

impl<T> PathWalk<T> {
    /// Begins at the root, also for a relative path.
    pub fn new(path: &[u8]) -> PathWalk<T> {
        let mut walk = PathWalk { trail: Vec::new(), left: Vec::new(), links: 0, has_escaped: false };
        walk.prepend(path);
        walk
    }

    /// The next name to look up in [`PathWalk::here`]. Pass the result to [`PathWalk::enter`] or [`PathWalk::follow`].
    pub fn next_name(&mut self) -> Option<Bytes> {
        while !self.is_done() {
            if let Some(name) = self.step() {
                return Some(name);
            }
        }
        None
    }

    /// Takes one component, and returns it if it is a name. Each step, also a trailing slash, needs a directory.
    pub fn step(&mut self) -> Option<Bytes> {
        let component = self.left.pop()?;
        match &component[..] {
            b"" | b"." => {}
            b".." => self.has_escaped |= self.trail.pop().is_none(),
            _ => return Some(component),
        }
        None
    }

    /// Goes to the entry that a name has led to.
    pub fn enter(&mut self, entry: T) {
        self.trail.push(entry);
    }

    /// Goes on with the target of the symbolic link that a name has led to.
    ///
    /// # Errors
    /// `TooDeep`, which is ELOOP, after [`MAX_SYMLINKS`].
    pub fn follow(&mut self, target: &[u8]) -> Result<(), Refusal> {
        self.links += 1;
        if self.links > MAX_SYMLINKS {
            return Err(Refusal::TooDeep);
        }

        if target.starts_with(b"/") {
            self.trail.clear();
            self.has_escaped = true;
        }
        self.prepend(target);
        Ok(())
    }

    /// Whether no component is left.
    pub fn is_done(&self) -> bool {
        self.left.is_empty()
    }

    /// Whether `..` or an absolute link would have left the tree, if that were a part of a larger one.
    pub fn has_escaped(&self) -> bool {
        self.has_escaped
    }

    /// The current entry; `None` at the root.
    pub fn here(&self) -> Option<&T> {
        self.trail.last()
    }

    /// The entries that lead to the current one, which is the last.
    pub fn trail(&self) -> &[T] {
        &self.trail
    }

    fn prepend(&mut self, path: &[u8]) {
        for (from_end, component) in path.rsplit(|byte| *byte == b'/').enumerate() {
            if from_end == 0 || !matches!(component, b"" | b".") {
                self.left.push(Bytes::copy_from_slice(component));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The path without links, and whether it has left the root.
    fn resolve(path: &str) -> Result<(String, bool), Refusal> {
        let mut walk = PathWalk::new(path.as_bytes());
        while let Some(name) = walk.next_name() {
            match &name[..] {
                b"down" => walk.follow(b"a/b")?,
                b"top" => walk.follow(b"/t")?,
                b"loop" => walk.follow(b"loop")?,
                _ => walk.enter(String::from_utf8(name.to_vec()).unwrap()),
            }
        }
        Ok((walk.trail().join("/"), walk.has_escaped()))
    }

    #[test]
    fn links_are_replaced_before_dots_are_applied() {
        assert_eq!(resolve("/x//./y/"), Ok(("x/y".into(), false)));
        assert_eq!(resolve("down/../c"), Ok(("a/c".into(), false)));
        assert_eq!(resolve("x/top/y"), Ok(("t/y".into(), true)));
        assert_eq!(resolve("x/../../y"), Ok(("y".into(), true)));
        assert_eq!(resolve("loop"), Err(Refusal::TooDeep));
    }

    #[test]
    fn a_trailing_slash_is_a_step() {
        let mut walk = PathWalk::<()>::new(b"a/");
        assert_eq!(walk.step().as_deref(), Some(&b"a"[..]));
        assert!(!walk.is_done());
        assert_eq!(walk.step(), None);
        assert!(walk.is_done());
    }
}
