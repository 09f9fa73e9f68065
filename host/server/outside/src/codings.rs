//! Unpacks the body of a response with a `Content-Encoding` (RFC 9110, 8.4), which servers also use unasked.

use std::io::{self, Read};

use flate2::read::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};

/// The window that RFC 9659 allows for `zstd` in HTTP, as a power of two.
const ZSTD_WINDOW_LOG_MAX: u32 = 23;
/// Maximum number of codings of one body.
const CODINGS_MAX: usize = 2;

/// Why a body is not unpacked.
#[derive(Debug, PartialEq, Eq)]
pub enum DecompressError {
    /// It would have more than the maximum.
    TooLarge,
    /// Its coding is unknown, or it is damaged.
    Unreadable,
}

/// The codings that the values of `Content-Encoding` list, in the order in which they were applied.
pub fn parse_content_encoding<'h>(values: impl Iterator<Item = &'h str>) -> Vec<String> {
    let codings = values.flat_map(|value| value.split(',')).map(|coding| coding.trim().to_ascii_lowercase());
    codings.filter(|coding| !matches!(&**coding, "" | "identity")).collect()
}

/// Undoes the codings of a body, the last one first. No step may produce more than `bytes_max`.
pub fn decompress(body: &[u8], codings: &[String], bytes_max: usize) -> Result<Vec<u8>, DecompressError> {
    if codings.len() > CODINGS_MAX {
        return Err(DecompressError::Unreadable);
    }
    codings.iter().rev().try_fold(body.to_vec(), |packed, coding| {
        let mut plain = Vec::new();
        let read = decoder(&packed, coding).and_then(|all| all.take(bytes_max as u64 + 1).read_to_end(&mut plain));
        if plain.len() > bytes_max {
            Err(DecompressError::TooLarge)
        } else {
            read.map(|_| plain).or(Err(DecompressError::Unreadable))
        }
    })
}

/// A reader that decompresses a body with the HTTP content coding `coding`, or the error `Unsupported`. It does not
/// limit the size of the output: the caller must do that.
fn decoder<'b>(packed: &'b [u8], coding: &str) -> io::Result<Box<dyn Read + 'b>> {
    // A zlib header names the method 8 (deflate), and is a multiple of 31 (RFC 1950, 2.2).
    let is_zlib = || packed.first_chunk().is_some_and(|head| head[0] & 15 == 8 && u16::from_be_bytes(*head) % 31 == 0);
    Ok(match coding {
        "gzip" | "x-gzip" => Box::new(MultiGzDecoder::new(packed)),
        "deflate" if is_zlib() => Box::new(ZlibDecoder::new(packed)),
        // Some servers leave out the wrapper (RFC 9110, 8.4.1.2).
        "deflate" => Box::new(DeflateDecoder::new(packed)),
        "zstd" => {
            let mut decoder = zstd::Decoder::with_buffer(packed)?;
            decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
            Box::new(decoder)
        }
        _ => return Err(io::ErrorKind::Unsupported.into()),
    })
}

#[cfg(test)]
mod tests {
    use flate2::{
        Compression,
        read::{DeflateEncoder, GzEncoder, ZlibEncoder},
    };

    use super::*;

    #[test]
    fn each_coding_is_unpacked_up_to_the_limit() {
        let all = |mut packed: Box<dyn Read + '_>| {
            let mut bytes = Vec::new();
            packed.read_to_end(&mut bytes).map(|_| bytes).unwrap()
        };
        let plain = &[b'x'; 1_000][..];
        let level = Compression::default();
        let gzip = all(Box::new(GzEncoder::new(plain, level)));
        for (header, packed) in [
            ("GZIP", gzip.clone()),
            ("deflate", all(Box::new(ZlibEncoder::new(plain, level)))),
            ("deflate", all(Box::new(DeflateEncoder::new(plain, level)))),
            ("gzip, identity, zstd", zstd::encode_all(&gzip[..], 1).unwrap()),
        ] {
            let codings = parse_content_encoding([header].into_iter());
            assert_eq!(decompress(&packed, &codings, 1_000).unwrap(), plain, "{header}");
            assert_eq!(decompress(&packed, &codings, 999), Err(DecompressError::TooLarge), "{header}");
        }
        assert_eq!(decompress(&gzip[..20], &["gzip".to_owned()], 1_000), Err(DecompressError::Unreadable));
        assert_eq!(decompress(&gzip, &["br".to_owned()], 1_000), Err(DecompressError::Unreadable));
    }
}
