//! Splits a text into words, without their case and their accents.

use std::{iter, ops::Range};

use caseless::Caseless as _;
use unicode_normalization::UnicodeNormalization as _;
use unicode_properties::{GeneralCategory, GeneralCategoryGroup, UnicodeGeneralCategory as _};
use unicode_script::{Script, UnicodeScript as _};

use crate::{rules::Rules, spellings};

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
    /// A Korean letter. Its particles follow a foreign word or a number without a space.
    Hangul,
    /// A letter of a script without spaces, which is a word by itself.
    Single,
    /// A mark that makes another letter of the one before it, such as a vowel in Devanagari.
    Mark,
    /// An accent or a character for formatting.
    Ignored,
    Separator,
}

fn classify(character: char, rules: Rules) -> Class {
    use Script::{Arabic, Han, Hangul, Hebrew, Hiragana, Inherited, Katakana, Khmer, Lao, Myanmar, Thai};
    let is_latest = rules == Rules::Latest;
    match character {
        _ if character.is_ascii_alphanumeric() => Class::Letter,
        // The second is the space without a width.
        ..='\x7f' | '\u{200b}' => Class::Separator,
        // The long vowel and the marks for voiced sounds belong to two Japanese scripts.
        'ー' => Class::Single,
        '\u{3099}' | '\u{309a}' => Class::Mark,
        _ if is_latest && spellings::is_apostrophe(character) => Class::Separator,
        _ if is_latest && spellings::is_optional(character) => Class::Ignored,
        // Radicals decompose into the Chinese characters that they look like.
        '\u{2f00}'..='\u{2fd5}' if is_latest => Class::Single,
        _ => match (character.general_category_group(), character.script()) {
            (GeneralCategoryGroup::Mark, Inherited | Arabic | Hebrew) => Class::Ignored,
            (GeneralCategoryGroup::Mark, _) => Class::Mark,
            (GeneralCategoryGroup::Letter, Han | Hiragana | Katakana | Thai | Lao | Khmer | Myanmar) => Class::Single,
            (GeneralCategoryGroup::Letter, Hangul) if is_latest => Class::Hangul,
            (GeneralCategoryGroup::Letter | GeneralCategoryGroup::Number, _) => Class::Letter,
            _ if character.general_category() == GeneralCategory::Format => Class::Ignored,
            _ => Class::Separator,
        },
    }
}

/// The base of a letter that Unicode does not decompose, but that people type without its stroke.
fn base_letters(letter: char) -> Option<&'static str> {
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

/// Collects normalized characters into words, and passes each complete word to `take`.
struct Splitter<F> {
    take: F,
    word: Word,
    characters: usize,
    /// The class of the word's first character.
    class: Class,
    rules: Rules,
}

impl<F: FnMut(&Word)> Splitter<F> {
    /// Takes the next normalized character, which comes from the bytes `place` of the original text. Depending on its
    /// class, the character extends the current word, ends it, or begins a new one.
    fn push(&mut self, character: char, place: &Range<usize>) {
        let class = classify(character, self.rules);
        let respells = self.rules == Rules::Latest && !character.is_ascii();
        // Two characters that together look like a single one are replaced with that one.
        if respells
            && let Some(both) =
                self.word.text.chars().next_back().and_then(|last| spellings::combined_character(last, character))
        {
            self.word.text.pop();
            self.word.text.push(both);
            self.word.place.end = place.end;
            return;
        }
        match class {
            Class::Separator => return self.end(false),
            Class::Mark | Class::Ignored if self.characters == 0 => return,
            Class::Single => self.end(true),
            Class::Letter | Class::Hangul if self.characters > 0 && self.class != class => self.end(true),
            _ => {}
        }
        if self.characters == 0 {
            self.word.place.start = place.start;
            self.class = class;
        }
        self.word.place.end = place.end;
        if class != Class::Ignored && self.characters < CHARACTERS_MAX {
            self.characters += 1;
            let replacement = match base_letters(character) {
                None if respells => spellings::keystrokes(character),
                letters => letters,
            };
            match replacement {
                Some(base) => self.word.text.push_str(base),
                None if !respells => self.word.text.push(character),
                None if class == Class::Mark && self.class == Class::Single => self.insert_mark(character),
                None => self.word.text.push(spellings::canonical_character(character)),
            }
        }
    }

    /// Adds a mark to a word of one letter. The marks stay sorted and distinct, so the order of typing them does not
    /// matter.
    fn insert_mark(&mut self, mark: char) {
        let text = &mut self.word.text;
        match text
            .char_indices()
            .skip(1)
            .find(|(_, other)| spellings::mark_order(*other) >= spellings::mark_order(mark))
        {
            Some((_, other)) if other == mark => {}
            Some((at, _)) => text.insert(at, mark),
            None => text.push(mark),
        }
    }

    /// Ends the word, if one has begun.
    fn end(&mut self, is_next_joined: bool) {
        if self.characters > 0 {
            (self.take)(&self.word);
        }
        self.word.is_joined = is_next_joined && self.characters > 0;
        self.word.text.clear();
        self.characters = 0;
    }
}

/// Calls `take` for each word of a text, in their order.
pub(crate) fn split(text: &str, rules: Rules, take: impl FnMut(&Word)) {
    let mut splitter = Splitter { take, word: Word::default(), characters: 0, class: Class::Letter, rules };
    for (at, character) in text.char_indices() {
        let place = at..at + character.len_utf8();
        // A kana keyboard can type the marks for voiced sounds as characters of their own.
        let character = match (rules, character) {
            (Rules::Latest, '゛') => '\u{3099}',
            (Rules::Latest, '゜') => '\u{309a}',
            _ => character,
        };
        // Symbols such as ™ decompose into letters, but separate words.
        if character.is_ascii() || classify(character, rules) == Class::Separator {
            splitter.push(character.to_ascii_lowercase(), &place);
        } else {
            iter::once(character).nfkd().default_case_fold().nfkd().for_each(|part| splitter.push(part, &place));
        }
    }
    splitter.end(false);
}

/// Like [`split`], and afterwards passes a variant of each word with apostrophes, without them: "don't" gives "don" and
/// "t", and later "dont". An empty word precedes each variant, so that no phrase can match across it.
pub(crate) fn split_with_variants(text: &str, rules: Rules, mut take: impl FnMut(&Word)) {
    let mut variants = Vec::new();
    let mut whole = Word::default();
    let mut parts = 0;
    split(text, rules, |word| {
        take(word);
        let between = text.get(whole.place.end..word.place.start).unwrap_or_default();
        if parts == 0 || rules == Rules::First || !between.parse().is_ok_and(spellings::is_apostrophe) {
            variants.extend((parts > 1).then(|| std::mem::take(&mut whole)));
            whole.text.clear();
            whole.place.start = word.place.start;
            parts = 0;
        }
        whole.text.push_str(&word.text);
        whole.place.end = word.place.end;
        parts += 1;
    });
    for mut variant in variants.into_iter().chain((parts > 1).then_some(whole)) {
        variant.text = variant.text.chars().take(CHARACTERS_MAX).collect();
        take(&Word::default());
        take(&variant);
    }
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
            ("м\u{2bc}ясо ۴ a각", "м\u{2bc}ясо ۴ a\u{1100}\u{1161}\u{11a8}"),
        ] {
            assert_eq!(words(text, Rules::First), expected);
        }
    }

    fn words(text: &str, rules: Rules) -> String {
        let mut words = Vec::new();
        split(text, rules, |word| words.push(format!("{}{}", if word.is_joined { "+" } else { "" }, word.text)));
        words.join(" ")
    }

    #[test]
    fn the_spellings_of_different_keyboards_are_one_word() {
        for spellings in [
            "пам'ять пам’ять пам\u{2bc}ять пам`ять",
            "O'zbek O\u{2bb}zbek O‘zbek o´zbek",
            "Đà Ðà da",
            "Þór thor",
            "Ştefan Ștefan",
            "ґанок ганок",
            "ёлка елка",
            "ג'ון ג\u{5f3}ון",
            "\u{5f0}אס וואס",
            "كتاب \u{6a9}تاب كت\u{640}اب",
            "علي عل\u{6cc} عل\u{649}",
            "رحمة رحم\u{6c3} رحم\u{647} رحم\u{6c1} رحم\u{6c0}",
            "قهوه ق\u{6d5}و\u{6d5}",
            "مي\u{200c}روم ميروم",
            "409 ٤٠٩ ۴۰۹ ४०९ ๔๐๙ ４０９",
            "\u{95b}रा ज\u{93c}रा जरा",
            "हाँ हां",
            "और अ\u{94c}र अ\u{93e}\u{948}र",
            "হঠাৎ হঠাত\u{9cd}\u{200d}",
            "അവൻ അവന\u{d4d}\u{200d}",
            "ஸ்ரீ ஶ்ரீ",
            "น\u{e49}\u{e33} น\u{e4d}\u{e49}า น\u{e49}\u{e4d}า",
            "ท\u{e35}\u{e48} ท\u{e48}\u{e35} ท\u{e35}\u{e48}\u{e48}",
            "แมว เเมว",
            "ស\u{17ca}\u{17b8} ស\u{17b8}\u{17ca}",
            "က\u{102d}\u{102f} က\u{102f}\u{102d}",
            "ガス がす ｶﾞｽ カ゛ス",
            "日 \u{2f47}",
        ] {
            let all: Vec<_> = spellings.split(' ').map(|one| words(one, Rules::Latest)).collect();
            assert!(all.iter().all(|one| !one.is_empty() && *one == all[0]), "{spellings}: {all:?}");
        }
        for (one, other) in [("かす", "がす"), ("پدر", "بدر"), ("दिन", "दीन"), ("ไม่", "ไม้"), ("달", "딸")]
        {
            assert_ne!(words(one, Rules::Latest), words(other, Rules::Latest));
        }
    }

    #[test]
    fn each_state_of_an_input_method_begins_the_next() {
        for states in [
            "ㅅ 서 성 서우 서울",
            "ㅅ 사 삭 사고 사과",
            "ㅈ 자 장 장ㅂ 장바 장박 장바구 장바군 장바구니",
            "ㄷ 달 닭 달갸 달걀",
            "ㅇ ㅇㆍ 으 의 읫 의사",
            "ㅂ ㅄ",
            "น น้ น้ำ",
            "က ကျ ကျေ ကျော",
        ] {
            let all: Vec<_> = states.split(' ').map(|one| words(one, Rules::Latest)).collect();
            assert!(all.is_sorted_by(|one, next| next.starts_with(one)), "{states}: {all:?}");
        }
    }
}
