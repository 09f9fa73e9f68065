//! Reads a backup that allows no seeking, because it is compressed or comes from a pipe. It is checked in one pass, and
//! unpacked into a temporary file if the command needs its parts afterwards.

use std::{
    env,
    fs::File,
    io::{self, BufReader, Read, Write as _},
    path::Path,
};

use telegraft_machine::is_cluster_backup;

use crate::{
    compression::DecompressedStream,
    contents::{Contents, unusable_backup},
    error::{Error, not_read},
};

/// Bytes that are read at a time.
const BUFFER_BYTES: usize = 256 << 10;
/// Maximum number of bytes that are read after the end of a machine's backup, to reach the checksum of its compression.
const REST_BYTES_MAX: u64 = 1 << 20;

/// Reads and checks all of the backup `file`, and writes its plain bytes to `copy`.
///
/// # Errors
///
/// If it cannot be read or copied, or is no usable backup.
pub fn verify(file: &Path, from: impl Read + 'static, copy: Option<&File>) -> Result<Contents, Error> {
    let from = DecompressedStream::open(from).map_err(|error| not_read(file, error))?;
    let of_cluster = is_cluster_backup(&from.head);
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, CopyingReader { file, from, copy, failure: None });
    let contents = Contents::verify(&mut reader, of_cluster);
    // An error here is kept as the reader's failure.
    let _ = io::copy(&mut reader.by_ref().take(if contents.is_ok() { REST_BYTES_MAX } else { 0 }), &mut io::sink());
    match reader.into_inner().failure {
        Some(failure) => Err(failure),
        None => contents.map_err(|bad| unusable_backup(file, &bad)),
    }
}

/// The failure of writing the temporary file.
pub fn copy_error(error: &io::Error) -> Error {
    Error::refused(format!(
        "cannot unpack the backup in {}: {error}\n  what to do: name a folder with room for it in the variable TMPDIR",
        env::temp_dir().display()
    ))
}

/// Writes what is read to `copy`. It keeps its own failure, because the reader of the archive would take any error for
/// a damaged backup.
struct CopyingReader<'a> {
    file: &'a Path,
    from: DecompressedStream,
    copy: Option<&'a File>,
    failure: Option<Error>,
}

impl Read for CopyingReader<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let failure = match self.from.content.read(to) {
            Ok(read) => match self.copy.map_or(Ok(()), |mut copy| copy.write_all(&to[..read])) {
                Ok(()) => return Ok(read),
                Err(error) => copy_error(&error),
            },
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Err(error),
            Err(error) => not_read(self.file, self.from.compression.explain(error)),
        };
        self.failure.get_or_insert(failure);
        Err(io::ErrorKind::Other.into())
    }
}
