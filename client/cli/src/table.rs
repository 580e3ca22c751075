//! Plain-text tables: each column is as wide as its widest cell, with two spaces between columns.

/// A table being filled.
pub(crate) struct Table {
    head: Vec<(String, Align)>,
    rows: Vec<Vec<String>>,
    /// The column widths of the rows already rendered, if any.
    taken: Option<Vec<usize>>,
}

/// The alignment of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Align {
    /// For text.
    Left,
    /// For numbers.
    Right,
}

impl Table {
    /// A table with these columns. If all names are empty, it has no header.
    pub(crate) fn new(head: impl IntoIterator<Item = (impl Into<String>, Align)>) -> Table {
        Table {
            head: head.into_iter().map(|(name, align)| (name.into(), align)).collect(),
            rows: Vec::new(),
            taken: None,
        }
    }

    /// Adds a row, one cell for each column.
    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        let cells: Vec<String> = cells.into_iter().collect();
        assert_eq!(cells.len(), self.head.len(), "every row of a table has a cell for every column");
        self.rows.push(cells);
    }

    /// Renders the rows, each without trailing spaces and ending in a newline.
    pub(crate) fn render(mut self) -> String {
        self.take()
    }

    /// Renders and removes the rows so far, for streamed output. Later calls omit the header and never narrow a column.
    pub(crate) fn take(&mut self) -> String {
        let rows = std::mem::take(&mut self.rows);
        let width = |column: usize| {
            let cells = rows.iter().map(|row| row[column].chars().count());
            let before = self.taken.as_ref().map_or(self.head[column].0.len(), |widths| widths[column]);
            cells.chain([before]).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..self.head.len()).map(width).collect();

        let names: Vec<String> = self.head.iter().map(|(name, _)| name.to_string()).collect();
        let named = self.taken.is_none() && names.iter().any(|name| !name.is_empty());

        let mut out = String::new();
        for row in named.then_some(&names).into_iter().chain(&rows) {
            let mut line = String::new();
            for ((cell, width), (_, align)) in row.iter().zip(&widths).zip(&self.head) {
                let padding = " ".repeat(width - cell.chars().count());
                match align {
                    Align::Left => line.extend([cell, &padding, "  "]),
                    Align::Right => line.extend([&padding, cell, "  "]),
                }
            }
            out.push_str(line.trim_end());
            out.push('\n');
        }

        self.taken = Some(widths);
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up() {
        let mut table = Table::new([("NAME", Align::Left), ("SIZE", Align::Right), ("NOTE", Align::Left)]);
        table.row(["a".into(), "1".into(), "x".into()]);
        table.row(["größer".into(), "12345".into(), "".into()]);
        assert_eq!(table.render(), "NAME     SIZE  NOTE\na           1  x\ngrößer  12345\n");
    }

    #[test]
    fn unnamed_columns_have_no_header() {
        let mut table = Table::new([("", Align::Right), ("", Align::Left)]);
        table.row(["1".into(), "a".into()]);
        table.row(["20".into(), "b".into()]);
        assert_eq!(table.render(), " 1  a\n20  b\n");
    }

    #[test]
    fn streamed_rows_keep_their_column_widths() {
        let mut table = Table::new([("SIZE", Align::Right), ("NAME", Align::Left)]);
        table.row(["12345".into(), "a".into()]);
        assert_eq!(table.take(), " SIZE  NAME\n12345  a\n");
        table.row(["1".into(), "b".into()]);
        table.row(["1234567".into(), "c".into()]);
        assert_eq!(table.take(), "      1  b\n1234567  c\n");
        table.row(["1".into(), "d".into()]);
        assert_eq!(table.render(), "      1  d\n");
    }
}
