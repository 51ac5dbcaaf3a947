//! Recognizes the format and the compression of a file by its name and its first bytes.

use downpour_features::{Format, filter};

use crate::source::{avro_file, tfrecord};

/// The compression of a whole text or TFRecord file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum Compression {
    Gzip,
    Zlib,
    Zstd,
}

/// Each compression's name, file extensions, and first bytes if it has fixed ones.
const COMPRESSIONS: [(&str, &[&str], &[u8]); 12] = [
    ("gzip", &["gz", "gzip"], b"\x1f\x8b"),
    ("zstd", &["zst", "zstd"], b"\x28\xb5\x2f\xfd"),
    ("bzip2", &["bz2"], b""),
    ("xz", &["xz"], b"\xfd7zXZ\0"),
    ("LZMA", &["lzma"], b""),
    ("zip", &["zip"], b"PK\x03\x04"),
    ("7-Zip", &["7z"], b"7z\xbc\xaf"),
    ("LZ4", &["lz4"], b"\x04\x22\x4d\x18"),
    ("Snappy", &["snappy", "sz"], b"\xff\x06\0\0sNaPpY"),
    ("Deflate", &["deflate", "zz", "zlib"], b""),
    ("Brotli", &["br", "brotli"], b""),
    ("LZO", &["lzo", "lzo_deflate"], b"\x89LZO"),
];

/// What the name of a file says about it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileName<'a> {
    /// The name without the extension of a compression.
    pub(crate) plain: &'a str,
    pub(crate) format: Option<Format>,
    compression: Option<&'static str>,
}

impl<'a> FileName<'a> {
    pub(crate) fn new(name: &'a str) -> Self {
        let split = |name: &'a str| name.rsplit_once('.').map(|(a, b)| (a, b.to_ascii_lowercase()));
        let compressed = split(name).and_then(|(plain, extension)| {
            let found = COMPRESSIONS
                .iter()
                .find(|compression| compression.1.contains(&extension.as_str()))?;
            Some((plain, Some(found.0)))
        });
        let (plain, compression) = compressed.unwrap_or((name, None));
        let format = split(plain).and_then(|(_, extension)| match extension.as_str() {
            "parquet" | "pq" | "parq" => Some(Format::Parquet),
            "csv" => Some(Format::Csv),
            "tsv" | "tab" => Some(Format::Tsv),
            "libfm" | "ffm" | "libffm" => Some(Format::Libfm),
            "libsvm" | "svm" | "svmlight" => Some(Format::Libsvm),
            "json" | "jsonl" | "ndjson" => Some(Format::Json),
            "avro" => Some(Format::Avro),
            // TensorFlow's tools number their files, as in `train.tfrecord-00000-of-00010`.
            other => matches!(other.split('-').next(), Some("tfrecord" | "tfrecords" | "tfrec"))
                .then_some(Format::Tfrecord),
        });
        Self { plain, format, compression }
    }

    /// Returns true for a data file's name, and for a name without an extension such as
    /// `part-00000`. Other files next to data (schema.toml, README.md, logs) have an extension.
    pub(crate) fn may_be_data(self) -> bool {
        let is_archive = matches!(self.compression, Some("zip" | "7-Zip"));
        self.format.is_some() || !(self.plain.contains('.') || is_archive)
    }

    /// Returns true for `.json`, which beside other data files is more likely their description.
    pub(crate) fn may_be_metadata(self) -> bool {
        self.plain.to_ascii_lowercase().ends_with(".json")
    }

    /// Returns the format and compression of a file that starts with `head`, or `None` if the
    /// format is unknown. `declared` is the schema's format.
    pub(crate) fn detect(
        self,
        head: &[u8],
        declared: Option<Format>,
    ) -> Result<Option<(Format, Option<Compression>)>, String> {
        // Parquet's own codec is often part of the name, as in `a.parquet.gzip`. The byte after the
        // magic number tells Parquet from a header that starts with PAR1.
        if matches!(head, [b'P', b'A', b'R', b'1', next, ..] if next.is_ascii_control() && !b"\t\r\n".contains(next))
        {
            return Ok(Some((Format::Parquet, None)));
        }
        if head.starts_with(avro_file::MAGIC) {
            return Ok(Some((Format::Avro, None)));
        }
        // The length of the first record may look like the start of a compressed stream.
        if tfrecord::length(head).is_some() {
            return Ok(Some((Format::Tfrecord, None)));
        }
        // Unlike `.csv`, these extensions leave no doubt.
        let certain =
            self.format.filter(|format| matches!(format, Format::Json | Format::Tfrecord));
        let Some(format) = certain.or(declared).or(self.format) else { return Ok(None) };
        if format == Format::Tfrecord && matches!(head, [0x78, 0x01 | 0x5e | 0x9c | 0xda, ..]) {
            return Ok(Some((format, Some(Compression::Zlib))));
        }
        let by_content = COMPRESSIONS
            .iter()
            .find(|compression| !compression.2.is_empty() && head.starts_with(compression.2));
        // Downloaders often decompress gzip and keep the name.
        let by_name = self.compression.filter(|&name| name != "gzip");
        match (format, by_content.map(|compression| compression.0).or(by_name)) {
            (_, None) => Ok(Some((format, None))),
            (Format::Parquet, Some(_)) if by_content.is_none() => Ok(Some((format, None))),
            (Format::Parquet | Format::Avro, Some(name)) => {
                Err(format!("the whole {format:?} file is compressed with {name}; decompress it"))
            }
            (_, Some("gzip")) => Ok(Some((format, Some(Compression::Gzip)))),
            (_, Some("zstd")) => Ok(Some((format, Some(Compression::Zstd)))),
            (_, Some(name)) => Err(format!(
                "text that is compressed with {name} cannot be read; decompress the file, or \
                 compress it with gzip or zstd"
            )),
        }
    }
}

/// Returns true for markers (`_SUCCESS`), checksums (`.part-0.crc`) and other hidden names. As in
/// Spark, a partition folder such as `_day=1` is not hidden.
pub(crate) fn is_hidden(name: &str) -> bool {
    name.starts_with(['.', '_']) && filter::partition(name).is_none() || name.ends_with("_$folder$")
}

/// Returns true for the hidden files that are never data, even if a path names them.
pub(crate) fn is_marker(name: &str) -> bool {
    const PREFIXES: [&str; 6] =
        ["_SUCCESS", "_started_", "_committed_", "_metadata", "_common_metadata", ".DS_Store"];
    let is_known = PREFIXES.iter().any(|prefix| name.starts_with(prefix)) || name.ends_with(".crc");
    let parsed = FileName::new(name);
    is_known && (parsed.format.is_none() || parsed.may_be_metadata()) || name.ends_with("_$folder$")
}
