//! The spellings that differ by keyboard or input method, and that Unicode's normalization leaves apart. Indexes store
//! the results, so a change here needs new [`Rules`](crate::Rules).

use unicode_properties::{GeneralCategory, UnicodeGeneralCategory as _};

/// The keys of the Korean consonants at the end of a syllable, from U+11A8 on.
const KOREAN_FINALS: [&str; 27] = [
    "ᄀ", "ᄁ", "ᄀᄉ", "ᄂ", "ᄂᄌ", "ᄂᄒ", "ᄃ", "ᄅ", "ᄅᄀ", "ᄅᄆ", "ᄅᄇ", "ᄅᄉ", "ᄅᄐ", "ᄅᄑ", "ᄅᄒ", "ᄆ",
    "ᄇ", "ᄇᄉ", "ᄉ", "ᄊ", "ᄋ", "ᄌ", "ᄎ", "ᄏ", "ᄐ", "ᄑ", "ᄒ",
];

/// Whether some keyboard types this for an apostrophe. Several are letters in Unicode.
pub(crate) fn is_apostrophe(character: char) -> bool {
    matches!(
        character,
        '\'' | '`' | '´' | '‘' | '’' | '‛' | '′' | '＇' | '\u{2b9}'..='\u{2bf}' | '\u{5f3}' | '\u{a78b}' | '\u{a78c}'
    )
}

/// Whether people type a word both with and without this character.
pub(crate) fn is_optional(character: char) -> bool {
    // The Arabic tatweel, the nuktas of Indic scripts, and the dots of a Korean vowel that a phone has not completed.
    matches!(
        character,
        '\u{640}'
            | '\u{93c}'
            | '\u{9bc}'
            | '\u{a3c}'
            | '\u{abc}'
            | '\u{b3c}'
            | '\u{c3c}'
            | '\u{cbc}'
            | '\u{119e}'
            | '\u{11a2}'
    )
}

/// The usual one of several characters for the same letter or digit. It must be decomposed, and without its case.
pub(crate) fn canonical_character(character: char) -> char {
    match character {
        'ɓ' => 'b',
        'ð' | 'ɖ' | 'ɗ' => 'd',
        'ǝ' | 'ə' | 'ɛ' => 'e',
        'ƙ' => 'k',
        'ŋ' => 'n',
        'ɔ' => 'o',
        'ŧ' => 't',
        'ƴ' => 'y',
        'ґ' => 'г',
        'ӏ' => 'і',
        // Alef, kaf, heh and yeh on the keyboards for Arabic, Persian, Urdu, Pashto, Sindhi and Kurdish.
        '\u{671}' => '\u{627}',
        '\u{6a9}' | '\u{6aa}' => '\u{643}',
        '\u{629}' | '\u{6be}' | '\u{6c1}' | '\u{6c3}' | '\u{6d5}' => '\u{647}',
        '\u{649}' | '\u{6cc}' | '\u{6cd}' | '\u{6d0}' | '\u{6d2}' => '\u{64a}',
        // The two Devanagari signs for a nasal vowel.
        '\u{901}' => '\u{902}',
        'ৰ' => 'র',
        'ஶ' => 'ஸ',
        // An input method shows hiragana until the word is converted.
        'ァ'..='ヶ' | 'ヽ' | 'ヾ' => char::from_u32(u32::from(character) - 0x60).unwrap_or(character),
        _ if is_digit(character) => {
            // Unicode has the digits of each script in a row, from 0 to 9.
            let before = ('\0'..character).rev().take_while(|other| is_digit(*other)).count();
            char::from(b'0' + (before % 10) as u8)
        }
        _ => character,
    }
}

fn is_digit(character: char) -> bool {
    character.general_category() == GeneralCategory::DecimalNumber
}

/// The keys of a letter that is also typed with others. For Korean these are the keys of the standard keyboard, so each
/// state of the input method is a prefix of the word.
pub(crate) fn keystrokes(letter: char) -> Option<&'static str> {
    Some(match letter {
        'þ' => "th",
        // The ligatures of Yiddish.
        '\u{5f0}' => "\u{5d5}\u{5d5}",
        '\u{5f1}' => "\u{5d5}\u{5d9}",
        '\u{5f2}' => "\u{5d9}\u{5d9}",
        // Bengali and Malayalam consonants without a vowel.
        'ৎ' => "ত্",
        'ൺ' => "ണ്",
        'ൻ' => "ന്",
        'ർ' => "ര്",
        'ൽ' => "ല്",
        'ൾ' => "ള്",
        'ൿ' => "ക്",
        // Korean pairs of consonants outside a syllable, and vowels of two keys.
        'ᄚ' => "ᄅᄒ",
        'ᄡ' => "ᄇᄉ",
        '\u{116a}' => "\u{1169}\u{1161}",
        '\u{116b}' => "\u{1169}\u{1162}",
        '\u{116c}' => "\u{1169}\u{1175}",
        '\u{116f}' => "\u{116e}\u{1165}",
        '\u{1170}' => "\u{116e}\u{1166}",
        '\u{1171}' => "\u{116e}\u{1175}",
        '\u{1174}' => "\u{1173}\u{1175}",
        '\u{11a8}'..='\u{11c2}' => KOREAN_FINALS[letter as usize - 0x11a8],
        _ => return None,
    })
}

/// The character that these two look like. Most are Indic vowels, which typewriter layouts build from their parts.
pub(crate) fn combined_character(first: char, second: char) -> Option<char> {
    Some(match (first, second) {
        ('अ', '\u{93e}') => 'आ',
        ('अ', '\u{945}') => 'ॲ',
        ('अ', '\u{949}') | ('आ', '\u{945}') => 'ऑ',
        ('अ', '\u{94b}') | ('आ', '\u{947}') => 'ओ',
        ('अ', '\u{94c}') | ('आ', '\u{948}') => 'औ',
        ('उ', '\u{941}') => 'ऊ',
        ('ए', '\u{945}') => 'ऍ',
        ('ए', '\u{947}') => 'ऐ',
        ('\u{93e}', '\u{945}') => '\u{949}',
        ('\u{93e}', '\u{947}') => '\u{94b}',
        ('\u{93e}', '\u{948}') => '\u{94c}',
        ('অ', '\u{9be}') => 'আ',
        ('ਅ', '\u{a3e}') => 'ਆ',
        ('ਅ', '\u{a48}') => 'ਐ',
        ('ਅ', '\u{a4c}') => 'ਔ',
        ('ੲ', '\u{a3f}') => 'ਇ',
        ('ੲ', '\u{a40}') => 'ਈ',
        ('ੲ', '\u{a47}') => 'ਏ',
        ('ੳ', '\u{a41}') => 'ਉ',
        ('ੳ', '\u{a42}') => 'ਊ',
        ('ੳ', '\u{a4b}') => 'ਓ',
        ('અ', '\u{abe}') => 'આ',
        ('અ', '\u{ac7}') => 'એ',
        ('અ', '\u{ac8}') => 'ઐ',
        ('અ', '\u{acb}') | ('આ', '\u{ac7}') => 'ઓ',
        ('અ', '\u{acc}') | ('આ', '\u{ac8}') => 'ઔ',
        ('\u{abe}', '\u{ac7}') => '\u{acb}',
        ('\u{abe}', '\u{ac8}') => '\u{acc}',
        ('ଅ', '\u{b3e}') => 'ଆ',
        ('ఒ', '\u{c55}') => 'ఓ',
        ('ఒ', '\u{c4c}') => 'ఔ',
        ('\u{c46}', '\u{c55}') => '\u{c47}',
        ('ಒ', '\u{ccc}') => 'ಔ',
        ('ഇ', '\u{d57}') => 'ഈ',
        ('ഉ', '\u{d57}') => 'ഊ',
        ('എ', '\u{d46}') => 'ഐ',
        ('ഒ', '\u{d3e}') => 'ഓ',
        ('ഒ', '\u{d57}') => 'ഔ',
        ('\u{d46}', '\u{d46}') => '\u{d48}',
        ('\u{d46}', '\u{d57}') | ('\u{d4d}', '\u{d4d}') => second,
        ('අ', '\u{dcf}') => 'ආ',
        ('අ', '\u{dd0}') => 'ඇ',
        ('අ', '\u{dd1}') => 'ඈ',
        ('එ', '\u{dca}') => 'ඒ',
        ('เ', 'เ') => 'แ',
        ('ເ', 'ເ') => 'ແ',
        _ => return None,
    })
}

/// The place of a mark among those of one Thai, Lao, Khmer or Burmese letter, which look the same in any order. It is
/// the usual order of typing, so that an unfinished syllable is a prefix.
pub(crate) fn mark_order(mark: char) -> (u8, char) {
    let group = match mark {
        // These change the consonant.
        '\u{ebc}' | '\u{103b}'..='\u{103e}' | '\u{17c9}' | '\u{17ca}' | '\u{17cc}' => 0,
        '\u{1031}' => 1,
        '\u{1037}'..='\u{1039}' => 3,
        _ => 2,
    };
    (group, mark)
}
