//! Users' Markdown as HTML that runs nothing and loads nothing.

use maud::{Markup, PreEscaped, html};
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

/// HTML in the text is shown as text, and an image as its description. Links lead only to the web and to mail.
pub(crate) fn render(text: &str) -> Markup {
    let options = Options::ENABLE_TABLES | Options::ENABLE_STRIKETHROUGH | Options::ENABLE_YAML_STYLE_METADATA_BLOCKS;
    let mut is_link_kept = false;
    let safe = Parser::new_ext(text, options).filter_map(|event| match event {
        Event::Html(text) | Event::InlineHtml(text) => Some(Event::Text(text)),
        Event::Start(Tag::Image { .. }) | Event::End(TagEnd::Image) => None,
        // Its alignment would be an inline style, which the content security policy forbids.
        Event::Start(Tag::Table(columns)) => {
            Some(Event::Start(Tag::Table(vec![pulldown_cmark::Alignment::None; columns.len()])))
        }
        Event::Start(Tag::Link { ref dest_url, .. }) => {
            is_link_kept = ["https://", "http://", "mailto:"].iter().any(|scheme| dest_url.starts_with(scheme));
            is_link_kept.then_some(event)
        }
        Event::End(TagEnd::Link) => is_link_kept.then_some(event),
        event => Some(event),
    });

    let mut rendered = String::new();
    pulldown_cmark::html::push_html(&mut rendered, safe);
    html! { article.card.prose { (PreEscaped(rendered)) } }
}

/// The words of the first paragraph, for a list.
pub(crate) fn plain(text: &str) -> String {
    let mut words = String::new();
    for event in Parser::new(text).take_while(|event| *event != Event::End(TagEnd::Paragraph)) {
        match event {
            Event::Text(text) | Event::Code(text) | Event::Html(text) | Event::InlineHtml(text) => words += &text,
            Event::SoftBreak | Event::HardBreak | Event::End(TagEnd::Heading(_) | TagEnd::Item) => words += " ",
            _ => {}
        }
    }
    words
}

#[cfg(test)]
mod tests {
    #[test]
    fn markup_stays_text() {
        let text =
            "---\na: b\n---\n<script>x</script>\n\n[a](javascript:x) ![b](http://h/i) <i onclick=x> [c](https://h/\"d)";
        let expected =
            "&lt;script&gt;x&lt;/script&gt;\n<p>a b &lt;i onclick=x&gt; <a href=\"https://h/%22d\">c</a></p>\n";
        assert_eq!(super::render(text).0, format!("<article class=\"card prose\">{expected}</article>"));
    }
}
