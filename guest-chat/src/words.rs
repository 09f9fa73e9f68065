//! The words of a search, and the comparison with a text, which ignores case.

use telegraft_guest::Failure;

/// Maximum number of words in one search.
const WORDS_MAX: usize = 8;
/// Maximum bytes of all words of a search, in UTF-8, including the white space between them.
const WORDS_BYTES_MAX: usize = 256;

pub struct Words {
    /// The words, in upper case.
    words: Vec<String>,
    /// The text that was compared last, in upper case. Kept only to reuse its memory.
    text: String,
}

impl Words {
    /// Splits a search into words.
    ///
    /// # Errors
    ///
    /// INVALID_ARGUMENT if there are no words, too many, or too long ones.
    pub fn parse(text: &str) -> Result<Self, Failure> {
        let bytes = text.len();
        let count = text.split_whitespace().count();
        let message = if count == 0 {
            format!("words is empty: it must have 1 to {WORDS_MAX} words")
        } else if bytes > WORDS_BYTES_MAX {
            format!("words has {bytes} bytes: it may have 1 to {WORDS_BYTES_MAX}")
        } else if count > WORDS_MAX {
            format!("words has {count} words: it may have 1 to {WORDS_MAX}")
        } else {
            let words = text.split_whitespace().map(|word| upper(word).collect()).collect();
            return Ok(Self { words, text: String::new() });
        };
        Err(Failure::invalid_argument(message))
    }

    /// Whether the text contains every word, even as a part of a longer one.
    pub fn all_occur_in(&mut self, text: &str) -> bool {
        self.text.clear();
        self.text.extend(upper(text));
        self.words.iter().all(|word| self.text.contains(word))
    }
}

/// The text in upper case, by Unicode's rules. In lower case, σ and ς, and ß and ss, would be different.
fn upper(text: &str) -> impl Iterator<Item = char> {
    text.chars().flat_map(char::to_uppercase)
}
