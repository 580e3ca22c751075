//! The cells of a CSV file as JSON values. Pure.

use std::str::FromStr;

use super::Json;
use crate::error::{Error, Result};

/// What the cells of a column become. An empty cell is `null`, except in a column of text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ColumnType {
    /// A string, exactly as it is written.
    Text,
    /// A whole number of any size.
    Integer,
    /// A number, with all its digits.
    Number,
    /// From `true`, `yes` or `1`, and `false`, `no` or `0`.
    Boolean,
    /// Any JSON value.
    Json,
}

/// How a file writes numbers.
#[derive(Clone, Copy)]
pub(super) struct Notation {
    /// The decimal mark, if the user has named it. Then digits may be grouped too.
    pub(super) decimal: Option<char>,
    /// Whether `1.234` may be a thousand and more.
    pub(super) may_group_with_points: bool,
}

impl FromStr for ColumnType {
    type Err = Error;

    fn from_str(text: &str) -> Result<ColumnType> {
        match text.trim().to_lowercase().as_str() {
            "text" | "str" | "string" => Ok(ColumnType::Text),
            "int" | "integer" => Ok(ColumnType::Integer),
            "float" | "number" => Ok(ColumnType::Number),
            "bool" | "boolean" => Ok(ColumnType::Boolean),
            "json" => Ok(ColumnType::Json),
            _ => Err(Error::Invalid(format!("{text:?} is not a type: use text, int, float, bool or json"))),
        }
    }
}

impl ColumnType {
    pub(super) fn to_json(self, cell: &str, notation: Notation) -> Result<String, String> {
        let value = cell.trim();
        match self {
            ColumnType::Text => Ok(serde_json::json!(cell).to_string()),
            _ if value.is_empty() => Ok("null".into()),
            ColumnType::Number => notation.number(value),
            ColumnType::Integer => {
                let number = notation.number(value)?;
                let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
                // pandas writes `3.0` in a column with gaps.
                let is_whole = fraction.bytes().all(|digit| digit == b'0') && !whole.contains('e');
                is_whole.then(|| whole.into()).ok_or_else(|| format!("{value:?} is not a whole number"))
            }
            ColumnType::Boolean => match value.to_lowercase().as_str() {
                "true" | "yes" | "1" => Ok("true".into()),
                "false" | "no" | "0" => Ok("false".into()),
                _ => Err(format!("{value:?} is neither true nor false")),
            },
            ColumnType::Json => Ok(Json::parse(value.as_bytes())?.as_str().into()),
        }
    }
}

impl Notation {
    fn number(self, text: &str) -> Result<String, String> {
        let remedy = "name the decimal mark with --decimal";
        let not_a_number = || match text.contains([',', '.', ' ', '\'']) && self.decimal.is_none() {
            true => format!("{text:?} is not a plain number: if it has groups or a decimal comma, {remedy}"),
            false => format!("{text:?} is not a number"),
        };
        let is_digits = |part: &str| part.bytes().all(|digit| digit.is_ascii_digit());

        let sign = if text.starts_with(['-', '−']) { "-" } else { "" };
        let unsigned = text.strip_prefix(['-', '−', '+']).unwrap_or(text);
        let (mantissa, exponent) = unsigned.split_at(unsigned.find(['e', 'E']).unwrap_or(unsigned.len()));
        let (whole, fraction) = mantissa.split_once(self.decimal.unwrap_or('.')).unwrap_or((mantissa, ""));

        let groups: Vec<&str> = whole.split([',', '.', '\'', ' ', '\u{a0}', '\u{202f}']).collect();
        let leads_groups = (1..=3).contains(&groups[0].len()) && !groups[0].starts_with('0');
        let is_grouped = self.decimal.is_some() && leads_groups && groups[1..].iter().all(|group| group.len() == 3);
        let digits = groups.concat();
        if groups.len() > 1 && !is_grouped
            || !is_digits(&digits)
            || !is_digits(fraction)
            || digits.len() + fraction.len() == 0
        {
            return Err(not_a_number());
        }

        if self.decimal.is_none()
            && self.may_group_with_points
            && leads_groups
            && fraction.len() == 3
            && exponent.is_empty()
        {
            return Err(format!("{text:?} is ambiguous in a file with semicolons: {remedy}"));
        }

        let digits = Some(digits.trim_start_matches('0')).filter(|digits| !digits.is_empty()).unwrap_or("0");
        let point = if fraction.is_empty() { "" } else { "." };
        let number = format!("{sign}{digits}{point}{fraction}{}", exponent.to_lowercase());
        Json::parse(number.as_bytes()).map(|_| number).map_err(|_| not_a_number())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn number(text: &str, decimal: Option<char>, may_group_with_points: bool) -> Result<String, String> {
        ColumnType::Number.to_json(text, Notation { decimal, may_group_with_points })
    }

    #[test]
    fn numbers_keep_their_digits_and_are_never_guessed() {
        for (text, json) in [(" 1.10 ", "1.10"), ("+007", "7"), ("-.5", "-0.5"), ("1.5E+03", "1.5e+03"), ("", "null")] {
            assert_eq!(number(text, None, false).as_deref(), Ok(json));
        }
        assert_eq!(number("1.234,5", Some(','), true).as_deref(), Ok("1234.5"));
        assert_eq!(number("1,234.5", Some('.'), false).as_deref(), Ok("1234.5"));

        for (text, semicolons) in [("1,5", true), ("1,234", false), ("1.234", true)] {
            assert!(number(text, None, semicolons).unwrap_err().contains("--decimal"), "{text}");
        }
        for text in ["1.5", "12%", "1e", "-", "NaN", "0.500"] {
            assert!(number(text, Some(','), true).is_err(), "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn a_number_is_refused_or_has_the_value_of_its_text(text in "[-+0-9.,eE é]{1,8}") {
            if let Ok(json) = number(&text, None, false) && json != "null" {
                proptest::prop_assert_eq!(json.parse::<f64>(), text.trim().parse::<f64>());
            }
        }
    }
}
