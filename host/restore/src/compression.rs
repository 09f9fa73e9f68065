//! Compressed backups: gzip (RFC 1952) and Zstandard (RFC 8878). A file that is written gets the format of its name.
//! One that is read is recognized by its content, because earlier versions wrote plain files under any name.

use std::{
    io::{self, Cursor, Read, Write},
    path::Path,
};

use flate2::{read::MultiGzDecoder, write::GzEncoder};

/// Number of bytes at the beginning of a file by which its format is recognized: one header of a tar archive.
const HEAD_BYTES: u64 = 512;

/// Formats that are recognized but not supported: the first bytes, the ending of names, and the command that unpacks
/// them.
const UNSUPPORTED_FORMATS: [(&[u8], &str, &str); 4] = [
    (b"\xfd7zXZ\0", "xz", "xz -dc"),
    (b"BZh", "bz2", "bzip2 -dc"),
    (b"\x04\x22\x4d\x18", "lz4", "lz4 -dc"),
    (b"PK\x03\x04", "zip", "unzip -p"),
];

/// How a file is compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    None,
    Gzip,
    Zstd,
}

impl Compression {
    /// The format that a file's name promises.
    ///
    /// # Errors
    ///
    /// Returns the ending if it is that of another format.
    pub fn from_name(file: &Path) -> Result<Self, String> {
        match &*file.extension().unwrap_or_default().to_string_lossy().to_lowercase() {
            "gz" | "tgz" => Ok(Self::Gzip),
            "zst" | "zstd" | "tzst" => Ok(Self::Zstd),
            ending if UNSUPPORTED_FORMATS.iter().any(|(_, other, _)| *other == ending) => Err(ending.to_owned()),
            _ => Ok(Self::None),
        }
    }

    /// The format of a file that begins with these bytes.
    ///
    /// # Errors
    ///
    /// If there are none, or they are those of another format.
    pub fn from_content(head: &[u8]) -> io::Result<Self> {
        if let Some((_, format, command)) = UNSUPPORTED_FORMATS.iter().find(|(magic, ..)| head.starts_with(magic)) {
            return Err(io::Error::other(format!(
                "it is compressed as {format}, and only gzip and zstd are read: pipe it through `{command}`, and give - as the file"
            )));
        }
        match head {
            [] => Err(io::Error::other("it is empty")),
            [0x1f, 0x8b, ..] => Ok(Self::Gzip),
            // A frame, or a skippable one, with which `pzstd` begins.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Ok(Self::Zstd),
            _ => Ok(Self::None),
        }
    }

    /// Compresses what is written.
    ///
    /// # Errors
    ///
    /// If memory is lacking.
    pub fn writer<W: Write>(self, to: W) -> io::Result<CompressingWriter<W>> {
        Ok(match self {
            Self::None => CompressingWriter::None(to),
            Self::Gzip => CompressingWriter::Gzip(Box::new(GzEncoder::new(to, flate2::Compression::default()))),
            Self::Zstd => {
                let mut encoder = zstd::Encoder::new(to, zstd::DEFAULT_COMPRESSION_LEVEL)?;
                encoder.include_checksum(true)?;
                CompressingWriter::Zstd(encoder)
            }
        })
    }
}

/// A writer that compresses. Its output is complete after [`Self::finish`].
pub enum CompressingWriter<W: Write> {
    None(W),
    Gzip(Box<GzEncoder<W>>),
    Zstd(zstd::Encoder<'static, W>),
}

impl<W: Write> CompressingWriter<W> {
    /// The writer of the plain bytes.
    pub fn plain(&mut self) -> &mut dyn Write {
        match self {
            Self::None(to) => to,
            Self::Gzip(to) => to,
            Self::Zstd(to) => to,
        }
    }

    /// Writes the rest.
    ///
    /// # Errors
    ///
    /// If it cannot be written.
    pub fn finish(self) -> io::Result<()> {
        match self {
            Self::None(to) => to,
            Self::Gzip(to) => to.finish()?,
            Self::Zstd(to) => to.finish()?,
        }
        .flush()
    }
}

/// The plain content of a stream, with its first bytes and its format.
pub struct DecompressedStream {
    /// The first bytes of `content`.
    pub head: Vec<u8>,
    /// All plain bytes.
    pub content: Box<dyn Read>,
    /// How they were compressed.
    pub compression: Compression,
}

impl DecompressedStream {
    /// Begins to read a stream.
    ///
    /// # Errors
    ///
    /// If its beginning cannot be read, or has an unsupported format.
    pub fn open(from: impl Read + 'static) -> io::Result<Self> {
        let (head, content) = with_head(from)?;
        let compression = Compression::from_content(&head)?;
        let (head, content) = match compression {
            Compression::None => (head, content),
            Compression::Gzip => with_head(MultiGzDecoder::new(content)).map_err(|error| compression.explain(error))?,
            Compression::Zstd => with_head(zstd::Decoder::new(content)?).map_err(|error| compression.explain(error))?,
        };
        Ok(Self { head, content, compression })
    }
}

impl Compression {
    /// Adds to a decoder's error what it was decoding.
    pub fn explain(self, error: io::Error) -> io::Error {
        let format = match self {
            Self::None => return error,
            Self::Gzip => "gzip",
            Self::Zstd => "zstd",
        };
        io::Error::other(format!("its {format} data cannot be unpacked (is the file complete?): {error}"))
    }
}

/// The first bytes of a stream, and the stream with them. A pipe may give them one at a time.
fn with_head(mut from: impl Read + 'static) -> io::Result<(Vec<u8>, Box<dyn Read>)> {
    let mut head = Vec::new();
    from.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
    Ok((head.clone(), Box::new(Cursor::new(head).chain(from))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packed(compression: Compression, text: &str) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut writer = compression.writer(&mut bytes).unwrap();
        writer.plain().write_all(text.as_bytes()).unwrap();
        writer.finish().unwrap();
        bytes
    }

    #[test]
    fn files_that_were_joined_are_read_to_their_end() {
        for compression in [Compression::None, Compression::Gzip, Compression::Zstd] {
            let joined = [packed(compression, "one "), packed(compression, "two")].concat();
            let unpacked = DecompressedStream::open(Cursor::new(joined)).unwrap();
            assert_eq!(unpacked.compression, compression);
            assert_eq!(io::read_to_string(unpacked.content).unwrap(), "one two");
        }
    }

    #[test]
    fn a_name_says_the_format() {
        for (name, compression) in
            [("b.tar", Compression::None), ("s3://b/x.TAR.GZ", Compression::Gzip), ("b.tzst", Compression::Zstd)]
        {
            assert_eq!(Compression::from_name(Path::new(name)), Ok(compression));
        }
        assert_eq!(Compression::from_name(Path::new("b.tar.xz")), Err("xz".to_owned()));
    }

    #[test]
    fn another_format_is_named_with_its_tool() {
        assert!(Compression::from_content(b"\xfd7zXZ\0\0").unwrap_err().to_string().contains("`xz -dc`"));
    }
}
