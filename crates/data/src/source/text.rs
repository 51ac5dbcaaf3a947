//! Turns the bytes of a text file into UTF-8 whose lines end in a line feed.

use std::io::{self, BufRead as _, BufReader, Read};

use downpour_features::{Error, FileSpec, Result};
use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};
use serde::{Deserialize, Serialize};

pub(crate) const ENCODING_FIX: &str = "save the file as UTF-8, or set its `encoding`, such as \
                                       \"windows-1252\" or \"utf-16\", under [file] in the schema";
/// Stands for bytes that are invalid in a declared encoding. No UTF-8 has it, so the reader names
/// their row.
const INVALID: u8 = 0xff;

type Input = Box<dyn Read + Send>;

/// How a text file differs from such text.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct TextForm {
    /// The name of an encoding other than UTF-8.
    encoding: Option<String>,
    /// True if lines end in a carriage return alone.
    pub(crate) ends_in_return: bool,
}

impl TextForm {
    pub(crate) fn declared(spec: &FileSpec) -> Self {
        let encoding = spec.encoding.as_deref().and_then(find).filter(|found| *found != UTF_8);
        Self { encoding: encoding.map(|found| found.name().into()), ends_in_return: false }
    }

    /// Returns true if each byte has the same offset in the text as in the file.
    pub(crate) fn keeps_offsets(&self) -> bool {
        self.encoding.is_none()
    }

    pub(crate) fn convert(&self, mut input: Input) -> Input {
        if let Some(encoding) = self.encoding.as_deref().and_then(find) {
            input = Box::new(Decoded {
                input: BufReader::new(input),
                decoder: Some(encoding.new_decoder()),
                text: io::Cursor::default(),
            });
        }
        if self.ends_in_return { Box::new(LineFeeds(input)) } else { input }
    }
}

fn find(label: &str) -> Option<&'static Encoding> {
    Encoding::for_label_no_replacement(label.as_bytes())
}

/// Fails for text that starts with the byte order mark of UTF-16. Its ASCII letters would pass for
/// UTF-8, each with a zero byte.
pub(crate) fn refuse_utf16(file: &str, start: &[u8]) -> Result<()> {
    if Encoding::for_bom(start).is_some_and(|(encoding, _)| encoding != UTF_8) {
        return Err(Error::Row { file: file.into(), row: 1, reason: not_utf8("the text") });
    }
    Ok(())
}

pub(crate) fn not_utf8(subject: &str) -> String {
    format!("{subject} is not valid in UTF-8 or in the declared encoding; {ENCODING_FIX}")
}

/// Returns true if the name of a column had bytes that are not UTF-8, or is UTF-16.
pub(crate) fn is_garbled(name: &str) -> bool {
    name.contains([char::REPLACEMENT_CHARACTER, '\0'])
}

struct Decoded {
    input: BufReader<Input>,
    /// `None` after the end of the input.
    decoder: Option<Decoder>,
    text: io::Cursor<Vec<u8>>,
}

impl Read for Decoded {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.text.fill_buf()?.is_empty()
            && let Some(decoder) = &mut self.decoder
        {
            let bytes = self.input.fill_buf()?;
            let is_last = bytes.is_empty();
            self.text.set_position(0);
            let text = self.text.get_mut();
            // A byte gives at most three, and an unfinished character a few more.
            text.resize(3 * bytes.len() + 16, 0);
            let (result, read, written) =
                decoder.decode_to_utf8_without_replacement(bytes, text, is_last);
            text.truncate(written);
            self.input.consume(read);
            match result {
                DecoderResult::Malformed(..) => text.push(INVALID),
                DecoderResult::InputEmpty if is_last => self.decoder = None,
                _ => {}
            }
        }
        self.text.read(out)
    }
}

/// Replaces each carriage return with a line feed.
struct LineFeeds(Input);

impl Read for LineFeeds {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(out)?;
        out[..count].iter_mut().filter(|byte| **byte == b'\r').for_each(|byte| *byte = b'\n');
        Ok(count)
    }
}
