//! The files that commands read and write. The name of an output may lead to a file that can be replaced, or to a
//! stream such as a pipe, which must be written in place.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, IsTerminal as _, Write as _},
    os::{
        fd::AsFd as _,
        unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    },
    path::{Path, PathBuf},
};

use telegraft_ports::input;

use crate::{failure::Failure, profile::refuse_recovery_file};

/// Maximum size of a file that is read into memory, in bytes: more than any module may have.
const BYTES_MAX: u64 = 2 << 30;
/// Maximum number of symbolic links that are followed, as in Linux.
const LINKS_MAX: usize = 40;

/// Reads a file, or standard input for `-`.
///
/// # Errors
///
/// If it cannot be read.
pub fn read_bytes(file: &Path) -> Result<Vec<u8>, Failure> {
    input::bytes(file, BYTES_MAX).map_err(|error| read_failure(file, &error))
}

/// Reads a text, in any form in which an editor saves it.
///
/// # Errors
///
/// If it cannot be read, or is not Unicode.
pub fn read_text(file: &Path) -> Result<String, Failure> {
    input::text(file).map_err(|error| read_failure(file, &error))
}

/// The failure of reading a file.
pub fn read_failure(file: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("cannot read {}: {error}", input::name(file)))
}

/// Whether an input can be read only once, from its beginning to its end.
pub fn is_stream(file: &Path) -> bool {
    input::is_dash(file) || fs::metadata(file).is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
}

/// Where a command writes binary data.
#[derive(Debug)]
pub enum Destination {
    /// Standard output, a pipe, a device, or a file that the caller has opened. It is written in place, and gets
    /// nothing else.
    Stream(File),
    /// A file that may be replaced, or is missing. Its name is no symbolic link.
    File(PathBuf),
}

impl Destination {
    /// Finds where a name leads. For a FIFO, waits until it has a reader.
    ///
    /// # Errors
    ///
    /// If it is a folder, a terminal or a recovery file, or cannot be opened.
    pub fn open(name: &Path) -> io::Result<Self> {
        let stdout = stdout()?;
        let identity = |file: &fs::Metadata| (file.dev(), file.ino());
        let stream = match fs::metadata(name) {
            _ if input::is_dash(name) => stdout,
            Ok(metadata) if metadata.is_dir() => return Err(io::Error::other("it is a folder: name a file in it")),
            // Standard output may be a socket, which cannot be opened by a name.
            Ok(metadata) if stdout.metadata().is_ok_and(|of_stdout| identity(&of_stdout) == identity(&metadata)) => {
                stdout
            }
            Ok(metadata) if !metadata.is_file() => File::options().write(true).open(name)?,
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            Err(error) if name.as_os_str().as_encoded_bytes().ends_with(b"/") => return Err(error),
            _ => match resolve_links(name) {
                Some(file) => return refuse_recovery_file(&file).map(|()| Self::File(file)),
                None => File::options().append(true).open(name)?,
            },
        };
        refuse_terminal(stream).map(Self::Stream)
    }
}

/// The kind of a file, as its first bytes show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// It has no byte.
    Empty,
    /// A SQLite database.
    Sqlite,
    /// A tar archive, as every backup is.
    Archive,
    /// Anything else.
    Other,
}

impl FileKind {
    /// Reads the beginning of a file, which must not be a pipe.
    ///
    /// # Errors
    ///
    /// If it cannot be read.
    pub fn detect(file: &Path) -> io::Result<Self> {
        let mut start = Vec::new();
        io::Read::read_to_end(&mut io::Read::take(File::open(file)?, 512), &mut start)?;
        Ok(match start.get(257..263) {
            _ if start.is_empty() => Self::Empty,
            _ if start.starts_with(b"SQLite format 3\0") => Self::Sqlite,
            // The magic of a tar header, in its POSIX and GNU forms. A text file may have the second one here by
            // chance, but a text has no zero byte.
            Some(b"ustar\0" | b"ustar ") if start.contains(&0) => Self::Archive,
            _ => Self::Other,
        })
    }
}

/// Standard output, for binary data.
///
/// # Errors
///
/// If it is a terminal.
pub fn binary_stdout() -> io::Result<File> {
    refuse_terminal(stdout()?)
}

/// Standard output, without the buffer for lines.
fn stdout() -> io::Result<File> {
    io::stdout().as_fd().try_clone_to_owned().map(File::from)
}

fn refuse_terminal(stream: File) -> io::Result<File> {
    if stream.is_terminal() {
        Err(io::Error::other("it is a terminal: redirect the output, or name a file"))
    } else {
        Ok(stream)
    }
}

/// Creates a file with this content and these permissions, durably. It replaces no file, and a failure leaves none.
///
/// # Errors
///
/// If the file exists, or cannot be written.
pub fn create(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(content).and_then(|()| file.sync_all()).inspect_err(|_| drop(fs::remove_file(path)))
}

/// Follows symbolic links to the file at their end, which may be missing. `None` if they lead to an open file
/// descriptor, as `/dev/stdout` does: such a file must be written in place, not replaced.
fn resolve_links(name: &Path) -> Option<PathBuf> {
    let mut file = name.to_owned();
    for _ in 0..LINKS_MAX {
        let folder = file.parent().unwrap_or(Path::new(""));
        if folder.canonicalize().is_ok_and(|real| real.starts_with("/proc") || real == Path::new("/dev/fd")) {
            return None;
        }
        let Ok(target) = fs::read_link(&file) else { break };
        file = folder.join(target);
    }
    Some(file)
}

/// The failure of writing a file.
pub fn write_failure(file: &Path, error: &io::Error) -> Failure {
    let name = if input::is_dash(file) { "standard output".to_owned() } else { file.display().to_string() };
    Failure::refused(format!("cannot write {name}: {error}"))
}

#[cfg(test)]
mod tests {
    use std::os::{fd::AsRawFd as _, unix::fs::symlink};

    use super::*;

    #[test]
    fn links_lead_to_their_file_even_if_it_is_missing() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        symlink("second", at("first")).unwrap();
        symlink("file", at("second")).unwrap();
        symlink("loop", at("loop")).unwrap();
        assert!(matches!(Destination::open(&at("first")), Ok(Destination::File(file)) if file == at("file")));
        assert!(Destination::open(&at("loop")).is_err() && Destination::open(&at("missing/")).is_err());
        assert!(Destination::open(folder.path()).unwrap_err().to_string().contains("folder"));
    }

    #[test]
    fn an_open_file_is_written_in_place() {
        let mut open = tempfile::NamedTempFile::new().unwrap();
        open.write_all(b"one ").unwrap();
        let name = PathBuf::from(format!("/dev/fd/{}", open.as_raw_fd()));
        let Ok(Destination::Stream(mut stream)) = Destination::open(&name) else { panic!("not a stream") };
        stream.write_all(b"two").unwrap();
        assert_eq!(fs::read(open.path()).unwrap(), b"one two");
    }
}
