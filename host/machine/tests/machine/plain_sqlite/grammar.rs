//! Reads `grammar.txt`, whose head describes the format, and draws texts from it.

use std::{collections::BTreeMap, fs};

use crate::live_reads::Dice;

/// Relative to the package, in which tests run. It is read at run time, so that trying a new form needs no build.
const PATH: &str = "tests/machine/plain_sqlite/grammar.txt";

/// What a seed multiplies the weight of a form by. Many faults show only if some features are absent, and others
/// frequent: for example, one trigger makes SQLite journal every statement on its table.
const WEIGHT_FACTORS: [usize; 8] = [0, 0, 1, 1, 1, 1, 1, 4];

#[derive(Clone)]
struct Form {
    weight: usize,
    text: String,
}

/// The forms of each rule, by its name.
#[derive(Clone)]
pub struct Grammar(BTreeMap<String, Vec<Form>>);

impl Grammar {
    pub fn read() -> Grammar {
        let text = fs::read_to_string(PATH).expect(PATH).replace("\\\n", "");
        let mut rules: Vec<(String, Vec<Form>)> = Vec::new();
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let words: Vec<&str> = line.split_whitespace().collect();
            if let Ok(weight) = words[0].parse() {
                let (_, forms) = rules.last_mut().expect("a rule before the first form");
                forms.push(Form { weight, text: words[1..].join(" ") });
            } else {
                let name = line.strip_suffix(':').unwrap_or_else(|| panic!("neither a rule nor a form: {line}"));
                rules.push((name.to_owned(), Vec::new()));
            }
        }
        Grammar(rules.into_iter().collect())
    }

    /// The same grammar with other weights. The first form of each rule keeps its weight.
    pub fn reweighted(&self, dice: &mut Dice) -> Grammar {
        let mut grammar = self.clone();
        for form in grammar.0.values_mut().flat_map(|forms| &mut forms[1..]) {
            form.weight *= WEIGHT_FACTORS[dice.below(WEIGHT_FACTORS.len())];
        }
        grammar
    }

    /// Draws a text of this rule.
    pub fn draw(&self, rule: &str, dice: &mut Dice) -> String {
        Expansion { grammar: self, dice, remembered: BTreeMap::new() }.expand(rule)
    }
}

/// The state while one text is drawn.
struct Expansion<'a> {
    grammar: &'a Grammar,
    dice: &'a mut Dice,
    /// The text of each `{@rule}` so far.
    remembered: BTreeMap<&'a str, String>,
}

impl<'a> Expansion<'a> {
    fn expand(&mut self, rule: &str) -> String {
        let mut text = String::new();
        let mut rest = self.choose_form(rule);
        while let Some((before, after)) = rest.split_once('{') {
            let (reference, after) = after.split_once('}').expect("a closing brace");
            text.push_str(before);
            text.push_str(&self.resolve(reference));
            rest = after;
        }
        text.push_str(rest);
        text
    }

    fn choose_form(&mut self, rule: &str) -> &'a str {
        let grammar = self.grammar;
        let forms = grammar.0.get(rule).unwrap_or_else(|| panic!("{PATH} has no rule {rule}"));
        let mut point = self.dice.below(forms.iter().map(|form| form.weight).sum());
        for form in forms {
            if point < form.weight {
                return &form.text;
            }
            point -= form.weight;
        }
        unreachable!("the point is below the sum of the weights")
    }

    /// The text for what stands between two braces.
    fn resolve(&mut self, reference: &'a str) -> String {
        if reference.contains('*') {
            // A repetition stays short until its statement runs.
            return format!("{{{reference}}}");
        }
        let Some(rule) = reference.strip_prefix('@') else { return self.expand(reference) };
        if !self.remembered.contains_key(rule) {
            let text = self.expand(rule);
            self.remembered.insert(rule, text);
        }
        self.remembered[rule].clone()
    }
}
