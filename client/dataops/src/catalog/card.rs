//! The title, description and tags of a `README.md`, with the YAML front matter of Hugging Face's cards.

use std::collections::BTreeMap;

use pulldown_cmark::{Event as Markdown, Options, Tag, TagEnd};
use yaml_rust2::parser::{Event, Parser};

/// What a README says.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Card {
    pub(super) title: String,
    pub(super) description: String,
    pub(super) tags: Vec<String>,
    /// Why the front matter was ignored.
    pub(super) warning: Option<String>,
}

pub(super) fn parse(text: &str) -> Card {
    let lines: Vec<&str> = text.trim_start().lines().collect();
    let is_fence = |line: &&str| line.trim_end() == "---";
    let (matter, body) = match lines.split_first().filter(|(first, _)| is_fence(first)) {
        None => (Ok(BTreeMap::new()), &lines[..]),
        Some((_, rest)) => match rest.iter().position(is_fence) {
            Some(end) => (fields(&rest[..end].join("\n")), &rest[end + 1..]),
            None => (
                Err("it has no closing `---`".into()),
                &rest[rest.iter().take_while(|l| !l.starts_with('#')).count()..],
            ),
        },
    };

    let warning = matter.as_ref().err().map(|why| format!("the front matter is ignored: {why}"));
    let matter = matter.unwrap_or_default();
    let (heading, paragraph) = prose(&body.join("\n"));

    let all = |keys: &[&str]| keys.iter().filter_map(|key| matter.get(*key)).flatten().cloned().collect::<Vec<_>>();
    let tags = all(&["tags", "task_categories", "pipeline_tag"]);
    Card {
        title: all(&["pretty_name", "title"]).into_iter().next().unwrap_or(heading),
        description: all(&["description"]).into_iter().next().unwrap_or(paragraph),
        tags: tags.iter().flat_map(|tag| tag.split(',')).map(String::from).collect(),
        warning,
    }
}

/// The top-level keys whose value is a scalar or a list of them. It works on events, so aliases are never expanded.
fn fields(yaml: &str) -> Result<BTreeMap<String, Vec<String>>, String> {
    let mut parser = Parser::new_from_str(yaml);
    let mut fields = BTreeMap::<_, Vec<_>>::new();
    // For each open collection, whether it is a list.
    let mut open = Vec::new();
    let mut key = None;

    loop {
        let (event, _) =
            parser.next_token().map_err(|error| format!("line {}: {}", error.marker().line() + 1, error.info()))?;
        match (event, &open[..]) {
            (Event::StreamEnd, _) => return Ok(fields),
            (Event::Scalar(..) | Event::SequenceStart(..), []) => return Err("it is not a list of `key: value`".into()),
            (Event::MappingStart(..), _) => open.push(false),
            (Event::SequenceStart(..), _) => open.push(true),
            (Event::MappingEnd | Event::SequenceEnd, _) => {
                open.pop();
                key = key.filter(|_| open.len() > 1);
            }
            (Event::Scalar(name, ..), [false]) if key.is_none() => key = Some(name),
            (Event::Scalar(value, ..), [false] | [false, true]) => {
                let values = fields.entry(key.clone().unwrap_or_default()).or_default();
                if !matches!(value.as_str(), "" | "~" | "null") {
                    values.push(value);
                }
                key = key.filter(|_| open.len() > 1);
            }
            (Event::Alias(_), [false]) => key = None,
            _ => {}
        }
    }
}

/// The first heading, and the first paragraph of prose. Tables and code may hold data, and are left out.
fn prose(source: &str) -> (String, String) {
    let mut heading = None;
    let mut text = String::new();
    let mut open_images = 0_u32;
    let mut is_in_alert = false;

    for event in pulldown_cmark::Parser::new_ext(source, Options::ENABLE_TABLES | Options::ENABLE_GFM) {
        match event {
            Markdown::Start(Tag::Heading { .. } | Tag::Paragraph) => text.clear(),
            Markdown::Start(Tag::Image { .. }) => open_images += 1,
            Markdown::End(TagEnd::Image) => open_images -= 1,
            Markdown::Text(part) | Markdown::Code(part) | Markdown::InlineHtml(part) if open_images == 0 => {
                text.push_str(&part);
            }
            Markdown::SoftBreak | Markdown::HardBreak => text.push('\n'),
            Markdown::Start(Tag::BlockQuote(Some(_))) => is_in_alert = true,
            Markdown::End(TagEnd::BlockQuote(Some(_))) => is_in_alert = false,
            Markdown::End(TagEnd::Heading(_)) if heading.is_none() => heading = Some(text.trim().replace('\n', " ")),
            Markdown::End(TagEnd::Paragraph) if !is_in_alert => {
                let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| is_prose(line)).collect();
                if !lines.is_empty() {
                    return (heading.unwrap_or_default(), lines.join(" "));
                }
            }
            _ => {}
        }
    }
    (heading.unwrap_or_default(), String::new())
}

/// Badges in HTML, and a table without a delimiter row, parse as paragraphs too.
fn is_prose(line: &str) -> bool {
    !line.is_empty() && !line.starts_with('<') && !line.contains('|')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::text::decode;

    const CARD: &str = "---\npretty_name: Café sales\ntags:\n- retail\n- 2026\ndataset_info:\n  tags: [inner]\n\
        task_categories: [tabular]\n---\n# Card\n<!-- a\nhint -->\n| id |\n\nDaily sales\nby shop.\n\nMore.\n";

    #[test]
    fn a_card_reads_the_same_however_it_was_saved() {
        let tags = vec!["retail".into(), "2026".into(), "tabular".into()];
        let card =
            Card { title: "Café sales".into(), description: "Daily sales by shop.".into(), tags, warning: None };
        let windows = format!("\u{feff}{}", CARD.replace('\n', "\r\n"));
        let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in [CARD.as_bytes(), windows.as_bytes(), &utf16, &encoding_rs::WINDOWS_1252.encode(CARD).0] {
            assert_eq!(parse(&decode(saved).unwrap()), card);
        }
    }

    #[test]
    fn broken_front_matter_gives_a_warning_and_the_prose() {
        for matter in ["tags: [a\n---", "title: a: b\n---", "title: x", "just text\n---"] {
            let card = parse(&format!("---\n{matter}\n# Sales\n\nAll of them."));
            assert_eq!((card.title.as_str(), card.description.as_str()), ("Sales", "All of them."), "{matter}");
            assert!(card.warning.is_some(), "{matter}");
        }
        assert_eq!(parse("Sales\n=====\n```\n1,2\n```\nText").title, "Sales");
        assert_eq!(parse("Sales\n=====\n```\n1,2\n```\nText").description, "Text");
    }

    #[test]
    fn markup_and_badges_are_left_out() {
        let card = parse("# `sales`\n\n[![build](b.svg)](ci)\n\nid | n\n---|---\n1 | 2\n\n*All* [sales](s.html).");
        assert_eq!([card.title, card.description], ["sales", "All sales."]);

        for text in ["> [!NOTE]\n> Old.\n\nSales.", "<a href=ci><img src=b></a>\nSales.", "Sales.\nHome | Docs"] {
            assert_eq!(parse(text).description, "Sales.", "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_text_gives_a_card(text in "(---\n)?([-#:&*\\[\\]{}<!`|é a\n]|---|```){0,60}") {
            proptest::prop_assert!(parse(&text).description.len() <= text.len());
        }
    }
}
