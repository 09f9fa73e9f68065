//! The format of scripts: blocks of commands, `---`, and the output of the commands.

/// A command of a script.
#[derive(Clone, Debug, PartialEq)]
pub struct Command {
    pub line: usize,
    pub tags: Vec<String>,
    pub what: CommandKind,
}

#[derive(Clone, Debug, PartialEq)]
pub enum CommandKind {
    /// The text after `>`, unchanged.
    Sql(String),
    /// A command's name and its arguments.
    Named(String, Vec<String>),
}

/// The commands up to `---`, with the blank lines and comments before and between them.
#[derive(Clone, Debug, PartialEq)]
pub struct Block {
    pub literal: String,
    pub commands: Vec<Command>,
    /// The expected output.
    pub expected: String,
}

/// Parses a script. An error contains the line.
pub fn parse(script: &str) -> Result<Vec<Block>, String> {
    let mut blocks = Vec::new();
    let mut lines = script.lines().enumerate().map(|(at, line)| (at + 1, line));
    let mut block = Block { literal: String::new(), commands: Vec::new(), expected: String::new() };
    while let Some((number, line)) = lines.next() {
        if line == "---" {
            if block.commands.is_empty() {
                return Err(format!("line {number}: no command before ---"));
            }
            for (_, line) in lines.by_ref().take_while(|(_, line)| !line.is_empty()) {
                block.expected.push_str(line);
                block.expected.push('\n');
            }
            blocks.push(std::mem::replace(
                &mut block,
                Block { literal: String::new(), commands: Vec::new(), expected: String::new() },
            ));
            continue;
        }
        block.literal.push_str(line);
        block.literal.push('\n');
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        let mut text = line.to_owned();
        while text.ends_with('\\') {
            text.pop();
            let (_, more) = lines.next().ok_or_else(|| format!("line {number} continues nowhere"))?;
            block.literal.push_str(more);
            block.literal.push('\n');
            text.push_str(more.trim_start());
        }
        block.commands.push(command(&text, number).map_err(|why| format!("line {number}: {why}"))?);
    }
    if !block.commands.is_empty() {
        return Err("the last commands have no --- and no output".to_owned());
    }
    if !block.literal.is_empty() {
        blocks.push(block);
    }
    Ok(blocks)
}

fn command(text: &str, line: usize) -> Result<Command, String> {
    let (tags, rest) = match text.strip_prefix('[') {
        Some(tagged) => tagged.split_once(']').ok_or("a tag has no end")?,
        None => ("", text),
    };
    let tags = tags.split(',').map(|tag| tag.trim().to_owned()).filter(|tag| !tag.is_empty()).collect();
    let rest = rest.trim_start();
    let what = match rest.strip_prefix('>') {
        Some(sql) => CommandKind::Sql(sql.strip_prefix(' ').unwrap_or(sql).to_owned()),
        None => {
            let mut words = rest.split_whitespace().map(str::to_owned);
            CommandKind::Named(words.next().ok_or("no command")?, words.collect())
        }
    };
    Ok(Command { line, tags, what })
}

/// Formats the script with these outputs, one for each block that has commands.
pub fn render(blocks: &[Block], outputs: &[String]) -> String {
    let mut text = String::new();
    let mut outputs = outputs.iter();
    for (at, block) in blocks.iter().enumerate() {
        text.push_str(&block.literal);
        if block.commands.is_empty() {
            continue;
        }
        text.push_str("---\n");
        text.push_str(outputs.next().map_or("", String::as_str));
        if at + 1 < blocks.len() {
            text.push('\n');
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_is_taken_apart_and_put_together_again() {
        let text = "# What.\n\nlimits rows=1\n[steps, 1..3] > SELECT \\\n  'a'\n---\nok\n\n# More.\n>\n---\nno\n";
        let blocks = parse(text).unwrap();
        assert_eq!(render(&blocks, &["ok\n".to_owned(), "no\n".to_owned()]), text);
        let [first, second] = &blocks[..] else { panic!("{blocks:?}") };
        assert_eq!(first.commands[0].what, CommandKind::Named("limits".to_owned(), vec!["rows=1".to_owned()]));
        assert_eq!(first.commands[1].what, CommandKind::Sql("SELECT 'a'".to_owned()));
        assert_eq!(
            (first.commands[1].line, &first.commands[1].tags[..]),
            (4, &["steps".to_owned(), "1..3".to_owned()][..])
        );
        assert_eq!((second.commands[0].what.clone(), &*second.expected), (CommandKind::Sql(String::new()), "no\n"));
        for wrong in ["> SELECT 1\n", "---\n", "[steps > SELECT 1\n---\n", "> SELECT \\\n"] {
            assert!(parse(wrong).is_err(), "{wrong:?}");
        }
    }
}
