//! Whether the first row of a CSV file names its columns. Pure.
//!
//! As in Python's `csv.Sniffer`, a cell is compared with the cells below it. That is a guess, so only the file's readers
//! see the result.

use super::columns::MAX_NAME;

/// Words that stand for a missing number.
const MISSING: [&str; 10] = ["", "-", "?", "missing", "n/a", "na", "nan", "none", "null", "unknown"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// It is unlike the numbers or dates below it.
    Name,
    Value,
    /// It could be either.
    Open,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Series {
    /// In order.
    Years,
    /// The numbers of the columns.
    Count,
}

pub(super) fn is_header(first: &[String], rows: &[Vec<String>]) -> bool {
    if first.iter().any(|cell| is_address(cell) || cell.len() > MAX_NAME) {
        return false;
    }

    // Joined files repeat their header.
    let rows: Vec<&[String]> = rows.iter().map(Vec::as_slice).filter(|row| *row != first).collect();
    let has_series = series(first).is_some_and(|own| rows.iter().all(|row| series(row) != Some(own)));
    let judge = |(at, cell): (usize, &String)| {
        let below: Vec<&str> =
            rows.iter().filter_map(|row| Some(row.get(at)?.as_str())).filter(|it| !is_missing(it)).collect();
        if has_series && is_number(cell) { Verdict::Open } else { verdict(cell, &below) }
    };

    let verdicts: Vec<Verdict> = first.iter().enumerate().map(judge).collect();
    verdicts.contains(&Verdict::Name) || !verdicts.contains(&Verdict::Value)
}

fn verdict(cell: &str, below: &[&str]) -> Verdict {
    let all = |is_it: fn(&str) -> bool| !below.is_empty() && below.iter().all(|cell| is_it(cell));
    let is_fraction = |cell: &str| is_number(cell) && cell.contains(['.', ',']);

    match cell {
        _ if is_missing(cell) => Verdict::Open,
        _ if is_year(cell) && all(is_fraction) => Verdict::Open,
        _ if is_number(cell) => Verdict::Value,
        // Such as `25%`, `18-64` or a date.
        _ if is_figure(cell) && all(is_number) => Verdict::Open,
        _ if is_figure(cell) || below.contains(&cell) => Verdict::Value,
        _ if all(is_figure) && !cell.contains(|letter: char| letter.is_ascii_digit()) => Verdict::Name,
        _ => Verdict::Open,
    }
}

fn is_missing(cell: &str) -> bool {
    MISSING.iter().any(|word| cell.eq_ignore_ascii_case(word))
}

fn is_number(cell: &str) -> bool {
    let is_grouped = cell.trim_start_matches(['-', '+']).chars().all(|it| it.is_ascii_digit() || ".,'".contains(it));
    cell.contains(|letter: char| letter.is_ascii_digit()) && (is_grouped || cell.parse::<f64>().is_ok())
}

/// A number, a date, an amount or the like.
fn is_figure(cell: &str) -> bool {
    let is_timestamp = cell.starts_with(|first: char| first.is_ascii_digit()) && cell.contains(':');
    let has_digit = cell.contains(|letter: char| letter.is_ascii_digit());
    is_number(cell) || is_timestamp || has_digit && !cell.contains(char::is_alphabetic)
}

fn is_year(cell: &str) -> bool {
    cell.parse().is_ok_and(|year: i64| (1900..=2100).contains(&year))
}

fn is_address(cell: &str) -> bool {
    let domain = cell.split_once('@').and_then(|(_, host)| host.rsplit_once('.'));
    domain.is_some_and(|(_, end)| end.starts_with(char::is_alphabetic))
}

/// What the numbers of a row form.
fn series(row: &[String]) -> Option<Series> {
    let cells: Vec<&String> = row.iter().filter(|cell| is_number(cell)).collect();
    let numbers: Vec<i32> = cells.iter().map(|cell| cell.parse().ok()).collect::<Option<_>>()?;
    let steps = |range: std::ops::RangeInclusive<i64>| {
        numbers.windows(2).all(|pair| range.contains(&(i64::from(pair[1]) - i64::from(pair[0]))))
    };

    match numbers[..] {
        [0 | 1, _, _, ..] if steps(1..=1) => Some(Series::Count),
        [0, 1] if row[0].is_empty() || row.len() == 2 => Some(Series::Count),
        [_, _, ..] if cells.iter().all(|cell| is_year(cell)) && (steps(1..=10) || steps(-10..=-1)) => {
            Some(Series::Years)
        }
        _ => None,
    }
}
