//! Key files.

use std::io::{Read, Write};
use std::path::Path;

use zeroize::Zeroizing;

use crate::error::{Error, Result};
use crate::seal::random;

const MIN_BYTES: usize = 12;
const MAX_BYTES: u64 = 64 << 10;

/// The secret that opens a repository.
pub struct Key(pub(crate) Zeroizing<Vec<u8>>);

impl Key {
    /// Reads a key file. If it is text, its encoding, line ending and surrounding spaces do not count.
    ///
    /// # Errors
    /// The file cannot be read, or is empty or huge.
    pub fn read(path: &Path) -> Result<Key> {
        let mut bytes = Zeroizing::new(Vec::new());
        let read = std::fs::File::open(path).and_then(|file| file.take(MAX_BYTES + 1).read_to_end(&mut bytes));
        if read.map_err(Error::at(path))? as u64 > MAX_BYTES {
            return Err(Error::Invalid(format!("{} is too large to be a key file", path.display())));
        }

        let key = Key::parse(&bytes);
        if key.0.is_empty() {
            Err(Error::Invalid(format!("the key file {} is empty", path.display())))
        } else {
            Ok(key)
        }
    }

    /// Writes a random key to a new file, which only its owner can read.
    ///
    /// # Errors
    /// The file exists, or cannot be written.
    pub fn generate(path: &Path) -> Result<Key> {
        let text = Zeroizing::new(hex::encode(random::<32>()));
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let write = || {
            let mut file = tempfile::NamedTempFile::new_in(dir)?;
            writeln!(file, "{}", *text)?;
            file.as_file().sync_all()?;
            file.persist_noclobber(path)?;
            std::fs::File::open(dir)?.sync_all()
        };

        write().map_err(|error| std::io::Error::from(error.kind())).map_err(Error::at(path))?;
        Ok(Key::parse(text.as_bytes()))
    }

    pub(crate) fn check_strength(&self) -> Result<()> {
        if self.0.len() >= MIN_BYTES {
            return Ok(());
        }

        let why =
            format!("the key has fewer than {MIN_BYTES} bytes: name a file that does not exist, to get a random one");
        Err(Error::Invalid(why))
    }

    pub(crate) fn parse(bytes: &[u8]) -> Key {
        let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
            let (pairs, odd) = rest.as_chunks();
            String::from_utf16(&pairs.iter().copied().map(unit).collect::<Vec<_>>()).ok().filter(|_| odd.is_empty())
        };
        let text = match bytes {
            [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
            [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
            _ => String::from_utf8(bytes.to_vec()).ok(),
        };

        match text.map(Zeroizing::new) {
            Some(text) => {
                Key(Zeroizing::new(text.trim_start_matches('\u{feff}').trim().replace("\r\n", "\n").into_bytes()))
            }
            None => Key(Zeroizing::new(bytes.to_vec())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_the_same_however_an_editor_saves_it() {
        let utf16: Vec<u8> = "\u{feff}sécret\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in ["sécret".as_bytes(), "sécret\n".as_bytes(), "\u{feff} sécret \r\n\r\n".as_bytes(), &utf16] {
            assert_eq!(*Key::parse(saved).0, "sécret".as_bytes());
        }
        assert_eq!(*Key::parse(b" \x80\n").0, b" \x80\n", "binary keys count whole");
    }
}
