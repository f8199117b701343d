//! The layout of `top` on a terminal, and its keys.

use ratatui::{
    Frame,
    crossterm::event::{KeyCode, KeyEvent, KeyModifiers},
    layout::{
        Constraint::{Fill, Length},
        Layout, Rect,
    },
    style::{Style, Stylize},
    text::Line,
    widgets::{Block, BorderType, Paragraph},
};

use super::{
    panels::{self, Panel},
    view::View,
};
use crate::output::{Tone, printable};

/// On narrower terminals, the overview leaves out the commands and the clients.
const WIDE: u16 = 110;
/// A panel's border and headings.
const PANEL_OVERHEAD: u16 = 3;
const PAGE_ROWS: usize = 10;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Flow {
    Continue,
    Quit,
}

pub(super) struct Screen {
    title: String,
    view: View,
    /// Why `view` is out of date.
    error: Option<String>,
    /// The panel that fills the screen, or `None` for the overview.
    enlarged: Option<Panel>,
    /// Number of rows scrolled off the top of the enlarged panel.
    scroll: usize,
}

impl Screen {
    pub(super) fn new(title: String, view: View) -> Self {
        Self { title, view, error: None, enlarged: None, scroll: 0 }
    }

    /// Shows a new view. After an error the previous view stays, with the error in the footer.
    pub(super) fn update(&mut self, view: Result<View, String>) {
        self.error = view.map(|view| self.view = view).err();
    }

    pub(super) fn press(&mut self, key: KeyEvent) -> Flow {
        match key.code {
            KeyCode::Char('q') => return Flow::Quit,
            KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return Flow::Quit,
            KeyCode::Char(digit @ '1'..='7') => {
                let panel = Some(Panel::ALL[digit as usize - '1' as usize]);
                self.enlarged = if self.enlarged == panel { None } else { panel };
                self.scroll = 0;
            }
            KeyCode::Esc | KeyCode::Char('0') => self.enlarged = None,
            KeyCode::Down | KeyCode::Char('j') => self.scroll += 1,
            KeyCode::Up | KeyCode::Char('k') => self.scroll = self.scroll.saturating_sub(1),
            KeyCode::PageDown => self.scroll += PAGE_ROWS,
            KeyCode::PageUp => self.scroll = self.scroll.saturating_sub(PAGE_ROWS),
            _ => {}
        }
        let lines = self.enlarged.map_or(0, |panel| panel.lines(&self.view, usize::MAX).len());
        // The headings and the last row stay visible.
        self.scroll = self.scroll.min(lines.saturating_sub(2));
        Flow::Continue
    }

    pub(super) fn draw(&self, frame: &mut Frame<'_>) {
        let [header, body, footer] = Layout::vertical([Length(1), Fill(1), Length(1)]).areas(frame.area());
        let summary = Line::from(vec![self.title.as_str().bold(), "   ".into(), panels::summary(&self.view).into()]);
        frame.render_widget(summary, header);
        frame.render_widget(self.footer(), footer);
        if let Some(panel) = self.enlarged {
            return self.draw_panel(frame, panel, body);
        }
        let pod_rows = (self.view.pods.len() + self.view.unreachable.len()).clamp(3, 100) as u16;
        let pods_height = (pod_rows + PANEL_OVERHEAD).min(body.height / 3);
        let [first, second, third, fourth] =
            Layout::vertical([Length(pods_height), Fill(1), Fill(1), Fill(1)]).areas(body);
        let [hot_keys, big_keys] = Layout::horizontal([Fill(1), Fill(1)]).areas(second);
        self.draw_panel(frame, Panel::HotKeys, hot_keys);
        self.draw_panel(frame, Panel::BigKeys, big_keys);
        self.draw_panel(frame, Panel::Prefixes, third);
        if body.width < WIDE {
            self.draw_panel(frame, Panel::Pods, first);
            return self.draw_panel(frame, Panel::SlowLog, fourth);
        }
        let [pods, commands] = Layout::horizontal([Fill(1), Length(30)]).areas(first);
        let [clients, slow_log] = Layout::horizontal([Fill(4), Fill(5)]).areas(fourth);
        self.draw_panel(frame, Panel::Pods, pods);
        self.draw_panel(frame, Panel::Commands, commands);
        self.draw_panel(frame, Panel::Clients, clients);
        self.draw_panel(frame, Panel::SlowLog, slow_log);
    }

    fn footer(&self) -> Line<'static> {
        match (&self.error, &self.view.notice, self.enlarged) {
            (Some(error), ..) => Line::styled(format!("not updated: {}", printable(error)), style(Tone::Error)),
            (None, Some(notice), _) => Line::styled(printable(notice), style(Tone::Warning)),
            (None, None, Some(_)) => Line::from("↑↓ scroll   Esc overview   q quit").dim(),
            (None, None, None) => {
                Line::from("1 pods  2 commands  3 hot  4 big  5 prefixes  6 clients  7 slow  q quit").dim()
            }
        }
    }

    fn draw_panel(&self, frame: &mut Frame<'_>, panel: Panel, area: Rect) {
        let title = Line::from(format!(" {} {} ", panel as usize + 1, panel.title())).cyan().bold().not_dim();
        let mut block =
            Block::bordered().border_type(BorderType::Rounded).border_style(Style::new().dim()).title(title);
        let mut lines = panel.lines(&self.view, block.inner(area).width.into());
        lines.drain(1..(1 + self.scroll).min(lines.len()));
        let hidden = lines.len().saturating_sub(block.inner(area).height.into());
        if hidden > 0 {
            block = block.title_bottom(Line::from(format!(" {hidden} more ")).right_aligned());
        }
        let lines: Vec<Line<'_>> = lines.into_iter().map(|line| Line::styled(line.text, style(line.tone))).collect();
        frame.render_widget(Paragraph::new(lines).block(block), area);
    }
}

/// The terminal backend leaves out colours if `NO_COLOR` is set.
fn style(tone: Tone) -> Style {
    match tone {
        Tone::Plain => Style::new(),
        Tone::Heading => Style::new().bold(),
        Tone::Good => Style::new().green(),
        Tone::Warning => Style::new().yellow(),
        Tone::Error => Style::new().red().bold(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use k8s_openapi::jiff::Timestamp;
    use ratatui::{Terminal, backend::TestBackend};
    use serde_json::{from_value, json};

    use super::*;
    use crate::top::view::Reading;

    fn screen() -> Screen {
        let hot_keys: Vec<_> = (0..40).map(|rank| json!({ "key": format!("hot:{rank}.") })).collect();
        let mut slow_log = vec![json!({ "args": ["get", "a"], "durationUs": 9 }); 50];
        slow_log.push(json!({ "args": ["eval", "a\nb"] }));
        let activity = json!({
            "nodes": [{ "member": "a-0" }],
            "unreachable": ["a-1"],
            "keys": { "hotKeys": hot_keys, "bigKeys": [{ "key": "\x1b[2J".repeat(200) }] },
            "slowLog": slow_log,
        });
        let reading = Reading { at: Timestamp::UNIX_EPOCH, activity: from_value(activity).unwrap(), notice: None };
        Screen::new("web/a".to_owned(), View::new(&reading, &reading, &BTreeMap::new()))
    }

    fn drawn(screen: &Screen, width: u16, height: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| screen.draw(frame)).unwrap();
        terminal.backend().buffer().content().iter().map(ratatui::buffer::Cell::symbol).collect()
    }

    #[test]
    fn small_terminals_show_the_first_rows_and_names_are_escaped() {
        let screen = screen();
        for (width, height) in [(80, 24), (200, 60)] {
            let text = drawn(&screen, width, height);
            for expected in ["a-1", "hot:0.", r"\u{1b}[2J", r"eval a\nb"] {
                assert!(text.contains(expected), "{expected} at {width}x{height}: {text}");
            }
        }
        drawn(&screen, 1, 1);
    }

    #[test]
    fn a_panel_is_enlarged_and_scrolled_and_a_failed_update_keeps_the_last_view() {
        let mut screen = screen();
        screen.press(KeyCode::Char('3').into());
        for _ in 0..9 {
            screen.press(KeyCode::PageDown.into());
        }
        screen.update(Err("no pod is ready".to_owned()));
        let text = drawn(&screen, 80, 24);
        assert!(text.contains("hot:39.") && !text.contains("hot:0.") && text.contains("not updated: no pod"), "{text}");
        assert_eq!(screen.press(KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL)), Flow::Quit);
    }
}
