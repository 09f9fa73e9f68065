//! Splits a text into words, without their case and their accents.

use std::{iter, ops::Range};

use caseless::Caseless as _;
use unicode_normalization::UnicodeNormalization as _;
use unicode_properties::{GeneralCategory, GeneralCategoryGroup, UnicodeGeneralCategory as _};
use unicode_script::{Script, UnicodeScript as _};

/// Number of a word's characters that count.
const CHARACTERS_MAX: usize = 64;

/// A word of a text.
#[derive(Default)]
pub(crate) struct Word {
    /// Its letters, digits and marks, normalized.
    pub text: String,
    /// Its bytes in the original text.
    pub place: Range<usize>,
    /// Whether nothing separates it from the word before.
    pub is_joined: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Letter,
    /// A letter of a script without spaces, which is a word by itself.
    Single,
    /// A mark that makes another letter of the one before it, such as a vowel in Devanagari.
    Mark,
    /// An accent or a character for formatting.
    Ignored,
    Separator,
}

fn class(character: char) -> Class {
    use Script::{Arabic, Han, Hebrew, Hiragana, Inherited, Katakana, Khmer, Lao, Myanmar, Thai};
    match character {
        _ if character.is_ascii_alphanumeric() => Class::Letter,
        // The second is the space without a width.
        ..='\x7f' | '\u{200b}' => Class::Separator,
        // The long vowel and the marks for voiced sounds belong to two Japanese scripts.
        'ー' => Class::Single,
        '\u{3099}' | '\u{309a}' => Class::Mark,
        _ => match (character.general_category_group(), character.script()) {
            (GeneralCategoryGroup::Mark, Inherited | Arabic | Hebrew) => Class::Ignored,
            (GeneralCategoryGroup::Mark, _) => Class::Mark,
            (GeneralCategoryGroup::Letter, Han | Hiragana | Katakana | Thai | Lao | Khmer | Myanmar) => Class::Single,
            (GeneralCategoryGroup::Letter | GeneralCategoryGroup::Number, _) => Class::Letter,
            _ if character.general_category() == GeneralCategory::Format => Class::Ignored,
            _ => Class::Separator,
        },
    }
}

/// The base of a letter that Unicode does not decompose, but that people type without its stroke.
fn base(letter: char) -> Option<&'static str> {
    Some(match letter {
        'æ' => "ae",
        'đ' => "d",
        'ħ' => "h",
        'ı' => "i",
        'ł' => "l",
        'ø' => "o",
        'œ' => "oe",
        _ => return None,
    })
}

struct Splitter<F> {
    take: F,
    word: Word,
    characters: usize,
    is_single: bool,
}

impl<F: FnMut(&Word)> Splitter<F> {
    fn push(&mut self, character: char, place: &Range<usize>) {
        let class = class(character);
        match class {
            Class::Separator => return self.end(false),
            Class::Mark | Class::Ignored if self.characters == 0 => return,
            Class::Single => self.end(true),
            Class::Letter if self.is_single => self.end(true),
            _ => {}
        }
        if self.characters == 0 {
            (self.word.place.start, self.is_single) = (place.start, class == Class::Single);
        }
        self.word.place.end = place.end;
        if class != Class::Ignored && self.characters < CHARACTERS_MAX {
            self.characters += 1;
            match base(character) {
                Some(base) => self.word.text.push_str(base),
                None => self.word.text.push(character),
            }
        }
    }

    /// Ends the word, if one has begun.
    fn end(&mut self, is_next_joined: bool) {
        if self.characters > 0 {
            (self.take)(&self.word);
        }
        self.word.is_joined = is_next_joined && self.characters > 0;
        self.word.text.clear();
        (self.characters, self.is_single) = (0, false);
    }
}

/// Calls `take` for each word of a text, in their order.
pub(crate) fn split(text: &str, take: impl FnMut(&Word)) {
    let mut splitter = Splitter { take, word: Word::default(), characters: 0, is_single: false };
    for (at, character) in text.char_indices() {
        let place = at..at + character.len_utf8();
        // Symbols such as ™ decompose into letters, but separate words.
        if character.is_ascii() || class(character) == Class::Separator {
            splitter.push(character.to_ascii_lowercase(), &place);
        } else {
            iter::once(character).nfkd().default_case_fold().nfkd().for_each(|part| splitter.push(part, &place));
        }
    }
    splitter.end(false);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_lose_their_case_their_accents_and_their_width() {
        for (text, expected) in [
            ("Crème BRÛLÉE, cre\u{300}me", "creme brulee creme"),
            ("Straße STRASSE ΟΔΌΣ οδός", "strasse strasse οδοσ οδοσ"),
            ("İstanbul Diyarbakır Łódź Søren", "istanbul diyarbakir lodz soren"),
            ("ＡＢＣ１ ﬁne Ada™ co\u{ad}op", "abc1 fine ada coop"),
            ("\"a\" OR b* -c_d", "a or b c d"),
            ("iPhone東京 へ ｶﾞ ガ", "iphone +東 +京 へ カ\u{3099} カ\u{3099}"),
            ("किताब كَتَبَ", "किताब كتب"),
            ("\u{301} 🙂 …", ""),
        ] {
            let mut words = Vec::new();
            split(text, |word| words.push(format!("{}{}", if word.is_joined { "+" } else { "" }, word.text)));
            assert_eq!(words.join(" "), expected);
        }
    }
}
