//! Files and directories by path.

use std::ffi::OsString;
use std::path::PathBuf;

use futures::TryStreamExt;
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use tokio::io::AsyncWriteExt;
use weft_client::fs::{self, Fs, OpenOptions};
use weft_client::{Attr, Kind, Refusal, Timestamp};

use crate::connection::Connection;
use crate::error::{Error, Result};
use crate::exit::{self, Leftover, OpenFile};
use crate::runtime::Owned;

/// Bytes for each call into the library, whose readahead and write buffer do the rest.
const STEP: usize = 1 << 20;

/// The keys that fsspec's `info` has for a local file, and the content's version.
#[derive(IntoPyObject)]
struct Stat {
    r#type: &'static str,
    size: u64,
    mode: u16,
    uid: u32,
    gid: u32,
    ino: u64,
    version: u64,
    mtime: f64,
    created: f64,
}

impl From<Attr> for Stat {
    fn from(attr: Attr) -> Stat {
        let seconds = |time: Timestamp| time.secs as f64 + f64::from(time.nanos) / 1e9;
        let (r#type, size) = match attr.kind {
            Kind::File => ("file", attr.size),
            Kind::Directory => ("directory", 0),
            Kind::Symlink => ("link", 0),
            Kind::Fifo | Kind::Socket | Kind::CharDevice | Kind::BlockDevice => ("other", 0),
        };
        let Attr { mode, uid, gid, version, .. } = attr;
        Stat {
            r#type,
            size,
            mode,
            uid,
            gid,
            ino: attr.ino.0,
            version,
            mtime: seconds(attr.mtime),
            created: seconds(attr.btime),
        }
    }
}

#[pyclass(frozen, module = "weft._native")]
pub(crate) struct Files(Owned<Fs>);

#[pymethods]
impl Files {
    #[new]
    fn new(py: Python<'_>, connection: &Connection) -> PyResult<Files> {
        Ok(Files(connection.0.process.own(connection.0.run(py, async |fs| Ok(fs.clone()))?)))
    }

    fn stat(&self, py: Python<'_>, path: PathBuf, follow: bool) -> PyResult<Stat> {
        self.0.run(py, async |fs| {
            Ok(if follow { fs.metadata(path).await? } else { fs.symlink_metadata(path).await? }.into())
        })
    }

    fn read_dir(&self, py: Python<'_>, path: PathBuf) -> PyResult<Vec<(OsString, Stat)>> {
        self.0.run(py, async |fs| {
            let mut entries = fs.read_dir(path).await?;
            let mut found = Vec::new();
            while let Some(entry) = entries.try_next().await? {
                match entry.metadata().await {
                    // The junction of a deleted volume.
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                    attr => found.push((entry.path().into(), attr?.into())),
                }
            }
            Ok(found)
        })
    }

    fn read_link(&self, py: Python<'_>, path: PathBuf) -> PyResult<OsString> {
        self.0.run(py, async |fs| Ok(fs.read_link(path).await?.into()))
    }

    fn create_dir(&self, py: Python<'_>, path: PathBuf, parents: bool) -> PyResult<()> {
        self.0.run(py, async |fs| Ok(if parents { fs.create_dir_all(path).await } else { fs.create_dir(path).await }?))
    }

    fn remove_file(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        self.0.run(py, async |fs| Ok(fs.remove_file(path).await?))
    }

    fn remove_dir(&self, py: Python<'_>, path: PathBuf, contents: bool) -> PyResult<()> {
        self.0.run(py, async |fs| Ok(if contents { fs.remove_dir_all(path).await } else { fs.remove_dir(path).await }?))
    }

    fn rename(&self, py: Python<'_>, from: PathBuf, to: PathBuf) -> PyResult<()> {
        self.0.run(py, async |fs| Ok(fs.rename(from, to).await?))
    }

    fn copy(&self, py: Python<'_>, from: PathBuf, to: PathBuf) -> PyResult<u64> {
        self.0.run(py, async |fs| Ok(fs.copy(from, to).await?))
    }

    fn move_by_copying(&self, py: Python<'_>, from: PathBuf, to: PathBuf) -> PyResult<()> {
        self.0.run(py, async |fs| match fs.move_by_copying(&from, &to).await {
            Err(error) if error.cause.refusal() == Some(&Refusal::Changed) && error.path == from => {
                let message = format!("it changed while it was being copied to {}, so it stays", to.display());
                Err(Error::Os { errno: error.errno(), message, path: Some(error.path) })
            }
            moved => Ok(moved?),
        })
    }

    fn open(&self, py: Python<'_>, path: PathBuf) -> PyResult<(Reader, Stat)> {
        let (file, attr) = self.0.run(py, async |fs| {
            let mut file = fs.open(&path).await?;
            match file.metadata().await? {
                Attr { kind: Kind::Directory, ino, .. } => {
                    Err(fs::Error::new(&path, Refusal::IsDirectory { ino }).into())
                }
                attr => Ok((file.handle().clone(), attr)),
            }
        })?;
        Ok((Reader { file: self.0.process.own(file), path }, attr.into()))
    }

    /// `mode` is `w`, `x` or `a`.
    fn create(&self, py: Python<'_>, path: PathBuf, mode: char) -> PyResult<Writer> {
        let file = self.0.run(py, async |fs| {
            Ok(match mode {
                'a' => fs.open_with(path, OpenOptions::new().append(true).create(true)).await?,
                'x' => fs.create_atomic_new(path).await?,
                _ => fs.create_atomic(path).await?,
            })
        })?;
        Ok(Writer(self.0.process.own(OpenFile::new(Some(file).into()))))
    }
}

#[pyclass(frozen, module = "weft._native")]
pub(crate) struct Reader {
    file: Owned<weft_client::File>,
    path: PathBuf,
}

impl Reader {
    /// Returns the number of bytes, which is short only at the end of the file.
    fn fill(&self, py: Python<'_>, offset: u64, out: &mut [u8]) -> PyResult<usize> {
        self.file.run(py, async |file| {
            let mut done = 0;
            while done < out.len() {
                let before = done;
                let parts = file.read_parts(offset + done as u64, STEP.min(out.len() - done)).await;
                for part in parts.map_err(|cause| fs::Error::new(&self.path, cause))? {
                    out[done..done + part.len()].copy_from_slice(&part);
                    done += part.len();
                }

                if done == before {
                    break;
                }
            }
            Ok(done)
        })
    }
}

#[pymethods]
impl Reader {
    fn read<'py>(&self, py: Python<'py>, offset: u64, len: usize) -> PyResult<Bound<'py, PyBytes>> {
        let mut done = 0;
        let bytes = PyBytes::new_with(py, len, |out| self.fill(py, offset, out).map(|read| done = read))?;
        Ok(if done == len { bytes } else { PyBytes::new(py, &bytes.as_bytes()[..done]) })
    }

    fn read_into(&self, py: Python<'_>, offset: u64, buffer: PyBuffer<u8>) -> PyResult<usize> {
        if buffer.readonly() || !buffer.is_c_contiguous() {
            return Err(PyValueError::new_err("the buffer must be writable and contiguous"));
        } else if buffer.len_bytes() == 0 {
            return Ok(0);
        }
        // SAFETY: the export keeps this writable, contiguous memory in place until `buffer` is dropped. As with any
        // `readinto`, the caller must not use it from another thread meanwhile.
        self.fill(py, offset, unsafe { std::slice::from_raw_parts_mut(buffer.buf_ptr().cast(), buffer.len_bytes()) })
    }
}

/// A file that is being written. After a failure or an interrupt it is gone, so that it never appears incomplete.
#[pyclass(frozen, module = "weft._native")]
pub(crate) struct Writer(Owned<OpenFile>);

fn from_io(error: std::io::Error) -> Error {
    match error.downcast::<fs::Error>() {
        Ok(error) => error.into(),
        Err(error) => weft_client::Error::Local { what: "cannot write", why: error.to_string() }.into(),
    }
}

fn take(file: &mut Option<fs::File>) -> Result<fs::File> {
    file.take()
        .ok_or_else(|| weft_client::Error::Local { what: "cannot write", why: "an earlier write failed".into() }.into())
}

#[pymethods]
impl Writer {
    fn write(&self, py: Python<'_>, data: &[u8]) -> PyResult<()> {
        self.0.run(py, async |slot| {
            let mut slot = slot.lock().await;
            let mut file = take(&mut slot)?;
            file.write_all(data).await.map_err(from_io)?;
            *slot = Some(file);
            Ok(())
        })
    }

    fn flush(&self, py: Python<'_>) -> PyResult<()> {
        self.0.run(py, async |slot| {
            let mut slot = slot.lock().await;
            let mut file = take(&mut slot)?;
            file.flush().await.map_err(from_io)?;
            *slot = Some(file);
            Ok(())
        })
    }

    /// Commits the file when the process ends, unless it has been committed or discarded by then.
    fn commit_at_exit(&self, py: Python<'_>, path: String) -> PyResult<()> {
        let file = self.0.run(py, async |slot| Ok(slot.clone()))?;
        exit::add(py, self.0.process, Leftover::File(file, path));
        Ok(())
    }

    fn discard(&self, py: Python<'_>) -> PyResult<()> {
        self.0.run(py, async |slot| {
            slot.lock().await.take();
            Ok(())
        })
    }

    fn commit(&self, py: Python<'_>) -> PyResult<()> {
        self.0.run(py, async |slot| Ok(take(&mut *slot.lock().await)?.close().await?))
    }
}
