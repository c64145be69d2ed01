//! The user's choices in `top`, and how keys change them.

use std::time::Duration;

use clap::ValueEnum as _;
use crossterm::event::{Event, KeyCode, KeyEventKind, KeyModifiers};

use super::Sort;
use super::model::{EndpointRow, Snapshot};

/// Shortest and longest refresh interval that keys can set.
const INTERVALS: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(60)];

/// The user's choices.
#[derive(Clone, Debug)]
pub struct State {
    /// Refresh interval.
    pub interval: Duration,
    /// Show only this network.
    pub network: Option<String>,
    /// Show only endpoints that contain this text, ignoring case.
    pub filter: String,
    /// Whether the filter is being typed.
    pub typing: bool,
    /// Sort order of endpoints.
    pub sort: Sort,
    /// Whether that order is reversed.
    pub reversed: bool,
    /// Index of the first endpoint shown.
    pub offset: usize,
    /// Why the display is out of date, if it is.
    pub problem: Option<String>,
}

impl Default for State {
    fn default() -> State {
        State {
            interval: Duration::from_secs(1),
            network: None,
            filter: String::new(),
            typing: false,
            sort: Sort::default(),
            reversed: false,
            offset: 0,
            problem: None,
        }
    }
}

/// What to do after a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Continue.
    On,
    /// Quit.
    Quit,
}

impl State {
    /// Whether an endpoint is shown.
    pub fn wants(&self, endpoint: &EndpointRow) -> bool {
        let wanted = self.filter.to_lowercase();
        let fields = [
            &endpoint.name,
            &endpoint.network,
            &endpoint.ip,
            &endpoint.host,
        ];
        self.network.as_ref().is_none_or(|n| *n == endpoint.network)
            && fields
                .iter()
                .any(|field| field.to_lowercase().contains(&wanted))
    }

    /// Handles a key.
    pub fn take(&mut self, event: &Event, shown: &Snapshot) -> Next {
        let Event::Key(key) = event else {
            return Next::On;
        };
        if key.kind == KeyEventKind::Release {
            return Next::On;
        }
        let control = key.modifiers.contains(KeyModifiers::CONTROL);
        if control && matches!(key.code, KeyCode::Char('c' | 'd')) {
            return Next::Quit;
        }
        if self.typing {
            self.typed(key.code);
            return Next::On;
        }
        match key.code {
            KeyCode::Char('q') | KeyCode::Esc => return Next::Quit,
            KeyCode::Char('s') => self.sort = next_sort(self.sort),
            KeyCode::Char('r') => self.reversed = !self.reversed,
            KeyCode::Char('n') => self.network = next_network(self.network.as_deref(), shown),
            KeyCode::Char('/') => {
                self.typing = true;
                self.filter.clear();
            }
            KeyCode::Char('+') => self.interval = (self.interval * 2).min(INTERVALS[1]),
            KeyCode::Char('-') => self.interval = (self.interval / 2).max(INTERVALS[0]),
            KeyCode::Down | KeyCode::Char('j') => self.offset = self.offset.saturating_add(1),
            KeyCode::Up | KeyCode::Char('k') => self.offset = self.offset.saturating_sub(1),
            KeyCode::PageDown => self.offset = self.offset.saturating_add(10),
            KeyCode::PageUp => self.offset = self.offset.saturating_sub(10),
            KeyCode::Home => self.offset = 0,
            KeyCode::End => self.offset = usize::MAX,
            _ => {}
        }
        Next::On
    }

    fn typed(&mut self, code: KeyCode) {
        match code {
            KeyCode::Enter => self.typing = false,
            KeyCode::Esc => {
                self.typing = false;
                self.filter.clear();
            }
            KeyCode::Backspace => drop(self.filter.pop()),
            KeyCode::Char(c) if self.filter.len() < 64 => self.filter.push(c),
            _ => {}
        }
        self.offset = 0;
    }
}

fn next_sort(sort: Sort) -> Sort {
    let all = Sort::value_variants();
    all[(sort as usize + 1) % all.len()]
}

/// The next choice: all networks first, then each one in turn.
fn next_network(now: Option<&str>, shown: &Snapshot) -> Option<String> {
    let mut names = shown.networks.iter().map(|network| &network.name);
    let next = match now {
        None => names.next(),
        Some(now) => names.skip_while(|name| *name != now).nth(1),
    };
    next.cloned()
}
