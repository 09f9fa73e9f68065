//! The terminal while `telegraft top` has it: keys without Enter, and a screen of its own. Dropping the [`Screen`]
//! restores the terminal.

use std::io::{self, Write as _};

use crossterm::{
    cursor::{Hide, MoveTo, Show},
    event::{self, Event, KeyCode, KeyModifiers},
    execute, queue,
    style::Print,
    terminal::{self, Clear, ClearType, DisableLineWrap, EnableLineWrap, EnterAlternateScreen, LeaveAlternateScreen},
};
use telegraft_cli_base::safe_text::SafeText;
use tokio::sync::mpsc;

/// Number of rows of a terminal that does not tell its size.
const ROWS_DEFAULT: u16 = 24;

/// What the user has done.
pub enum Key {
    /// Pressed `q`, Escape or Ctrl-C, or closed the terminal.
    Quit,
    /// Pressed a letter.
    Letter(char),
    /// Something else, such as changing the terminal's size.
    Other,
}

/// The terminal, until this is dropped.
pub struct Screen {
    events: mpsc::Receiver<Event>,
}

impl Screen {
    /// Takes the terminal.
    pub fn enter() -> io::Result<Self> {
        let (sender, events) = mpsc::channel(1);
        terminal::enable_raw_mode()?;
        let screen = Self { events };
        execute!(io::stdout(), EnterAlternateScreen, DisableLineWrap, Hide)?;
        std::thread::Builder::new()
            .spawn(move || while event::read().is_ok_and(|event| sender.blocking_send(event).is_ok()) {})?;
        Ok(screen)
    }

    /// Shows as many lines of `text` as fit above the `footer`.
    pub fn show(&mut self, text: &SafeText, footer: &str) -> io::Result<()> {
        let rows = terminal::size().ok().map(|(_, rows)| rows).filter(|rows| *rows > 0).unwrap_or(ROWS_DEFAULT);
        // One write, so that the screen does not flicker.
        let mut frame = Vec::new();
        let mut lines = text.lines();
        for row in 0..rows {
            let line = if row + 1 == rows { footer } else { lines.next().unwrap_or_default() };
            queue!(frame, MoveTo(0, row), Clear(ClearType::CurrentLine), Print(line))?;
        }
        io::stdout().write_all(&frame)?;
        io::stdout().flush()
    }

    /// Waits for the user.
    pub async fn key(&mut self) -> Key {
        match self.events.recv().await {
            None => Key::Quit,
            Some(Event::Key(key)) => match key.code {
                KeyCode::Esc | KeyCode::Char('q') => Key::Quit,
                KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => Key::Quit,
                KeyCode::Char(letter) => Key::Letter(letter),
                _ => Key::Other,
            },
            Some(_) => Key::Other,
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // The terminal may be gone.
        let _ = execute!(io::stdout(), Show, EnableLineWrap, LeaveAlternateScreen);
        let _ = terminal::disable_raw_mode();
    }
}
