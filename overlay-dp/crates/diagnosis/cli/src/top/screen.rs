//! The screen. 80 columns and 24 lines are enough.

use clap::ValueEnum as _;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Borders, Paragraph, Row, Table};

use super::model::{Snapshot, drop_cells, endpoint_cells, network_cells, vtep_cells};
use super::state::State;

/// Draws a snapshot.
pub fn draw(frame: &mut Frame<'_>, shown: &Snapshot, state: &mut State) {
    let vteps = u16::try_from(shown.vteps.len())
        .unwrap_or(u16::MAX)
        .clamp(1, 4);
    let [head, totals, vtep_area, endpoints, bottom, keys] = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(1),
        Constraint::Length(vteps + 2),
        Constraint::Min(4),
        Constraint::Length(6),
        Constraint::Length(1),
    ])
    .areas(frame.area());
    let bold = Style::new().add_modifier(Modifier::BOLD);
    let head_line = match &state.problem {
        None => Line::styled(shown.head(), bold),
        Some(problem) => Line::styled(problem.as_str(), bold.fg(Color::Red)),
    };
    frame.render_widget(head_line, head);
    frame.render_widget(Line::raw(shown.totals()), totals);
    draw_vteps(frame, vtep_area, shown);
    draw_endpoints(frame, endpoints, shown, state);
    let halves = Layout::horizontal([Constraint::Fill(1), Constraint::Fill(1)]);
    let [networks, drops] = halves.areas(bottom);
    draw_networks(frame, networks, shown);
    draw_drops(frame, drops, shown);
    frame.render_widget(Paragraph::new(key_line(state)), keys);
}

/// Draws a table under its title. Each column has a heading and a width.
fn draw_table<const N: usize>(
    frame: &mut Frame<'_>,
    area: Rect,
    title: String,
    columns: [(&'static str, Constraint); N],
    rows: impl Iterator<Item = Row<'static>>,
) {
    let header = Row::new(columns.map(|(heading, _)| heading));
    let table = Table::new(rows, columns.map(|(_, width)| width))
        .header(header.style(Style::new().add_modifier(Modifier::DIM)))
        .block(Block::new().borders(Borders::TOP).title(title));
    frame.render_widget(table, area);
}

fn draw_vteps(frame: &mut Frame<'_>, area: Rect, shown: &Snapshot) {
    let rows = shown.vteps.iter().map(|vtep| {
        let cells = vtep_cells(vtep);
        let silent = cells[3] == "SILENT";
        let lossy = vtep.loss_percent.is_some_and(|loss| loss > 1.0);
        let style = match (silent, lossy) {
            (true, _) => Style::new().fg(Color::Red),
            (false, true) => Style::new().fg(Color::Yellow),
            (false, false) => Style::new(),
        };
        Row::new(cells).style(style)
    });
    let columns = [
        ("VTEP", Constraint::Fill(2)),
        ("ADDRESS", Constraint::Fill(2)),
        ("STATE", Constraint::Length(7)),
        ("DATA PATH", Constraint::Length(9)),
        ("LATENCY", Constraint::Length(8)),
        ("P99", Constraint::Length(8)),
        ("LOSS", Constraint::Length(4)),
        ("MTU", Constraint::Length(6)),
    ];
    let title = format!("VTEPs ({})", shown.vteps.len());
    draw_table(frame, area, title, columns, rows);
}

fn draw_endpoints(frame: &mut Frame<'_>, area: Rect, shown: &Snapshot, state: &mut State) {
    // The title and the header take two lines.
    let room = usize::from(area.height.saturating_sub(2));
    let last = shown.endpoints.len().saturating_sub(room);
    state.offset = state.offset.min(last);
    let rows = shown.endpoints.iter().skip(state.offset).take(room);
    let rows = rows.map(|endpoint| {
        let busy = endpoint
            .rates
            .is_some_and(|rates| rates.rx_bits + rates.tx_bits > 0.0);
        let style = match busy {
            true => Style::new().add_modifier(Modifier::BOLD),
            false => Style::new(),
        };
        Row::new(endpoint_cells(endpoint)).style(style)
    });
    let columns = [
        ("NAME", Constraint::Fill(3)),
        ("NETWORK", Constraint::Fill(2)),
        ("IP", Constraint::Fill(3)),
        ("HOST", Constraint::Fill(2)),
        ("RX", Constraint::Length(11)),
        ("TX", Constraint::Length(11)),
        ("RXPPS", Constraint::Length(6)),
        ("TXPPS", Constraint::Length(6)),
        ("DROP", Constraint::Length(4)),
    ];
    let network = state.network.as_deref().unwrap_or("all networks");
    let sort = state.sort.to_possible_value().unwrap_or_default();
    let mut title = format!(
        "endpoints of {network} ({}), by {}",
        shown.endpoints.len(),
        sort.get_name()
    );
    if state.reversed {
        title += ", reversed";
    }
    if !state.filter.is_empty() {
        title += &format!(", with '{}'", state.filter);
    }
    draw_table(frame, area, title, columns, rows);
}

fn draw_networks(frame: &mut Frame<'_>, area: Rect, shown: &Snapshot) {
    let rows = shown.networks.iter().map(network_cells).map(Row::new);
    let columns = [
        ("NETWORK", Constraint::Fill(1)),
        ("ENDS", Constraint::Length(4)),
        ("RX", Constraint::Length(11)),
        ("TX", Constraint::Length(11)),
    ];
    let title = format!("networks ({})", shown.networks.len());
    draw_table(frame, area, title, columns, rows);
}

fn draw_drops(frame: &mut Frame<'_>, area: Rect, shown: &Snapshot) {
    let rows = shown.drops.iter().map(|drop| {
        let style = match drop.rate > 0.0 {
            true => Style::new().fg(Color::Red),
            false => Style::new(),
        };
        Row::new(drop_cells(drop)).style(style)
    });
    let columns = [
        ("DROPPED", Constraint::Fill(1)),
        ("TOTAL", Constraint::Length(10)),
        ("PER S", Constraint::Length(8)),
    ];
    let title = "drops on this host".to_owned();
    draw_table(frame, area, title, columns, rows);
}

fn key_line(state: &State) -> Line<'static> {
    if state.typing {
        return Line::from(vec![
            Span::raw("filter: "),
            Span::styled(
                state.filter.clone(),
                Style::new().add_modifier(Modifier::BOLD),
            ),
            Span::raw("_   (Enter applies it, Esc cancels)"),
        ]);
    }
    let every = state.interval.as_secs_f64();
    Line::styled(
        format!(
            "q quit  s sort  r reverse  n network  / filter  + - interval ({every} s)  arrows scroll"
        ),
        Style::new().add_modifier(Modifier::DIM),
    )
}
