//! Reads doc comments from the source, for the pages of `docs/reference/` that are generated from them.

/// A field of a struct, or a variant of an enum.
#[derive(Debug, PartialEq, Eq)]
pub struct Member {
    pub name: String,
    /// Empty for a variant.
    pub type_name: String,
    /// The first paragraph of the doc comment, on one line. Links to `docs/` lead there from `docs/reference/`.
    pub summary: String,
}

/// The members of the block that the line `opening` begins, such as `pub struct Node {`; none if there is no such line.
pub fn members(source: &str, opening: &str) -> Vec<Member> {
    let mut lines = source.lines().skip_while(|line| line.trim_start() != opening);
    let Some(first) = lines.next() else { return Vec::new() };
    let indent = " ".repeat(first.len() - opening.len() + 4);
    let (mut members, mut comment) = (Vec::new(), Vec::new());
    for line in lines.filter(|line| !line.is_empty()).map_while(|line| line.strip_prefix(&indent)) {
        if let Some(text) = line.strip_prefix("///") {
            comment.push(text.trim());
        } else if line.starts_with(char::is_alphabetic) {
            let line = line.trim_start_matches("pub ").trim_end_matches(',');
            let (name, rest) = line.split_at(line.find([':', ' ']).unwrap_or(line.len()));
            let type_name = rest.strip_prefix(": ").and_then(|rest| rest.split(" =").next());
            let paragraph: Vec<&str> =
                comment.drain(..).take_while(|line| !line.is_empty()).collect();
            members.push(Member {
                name: name.to_owned(),
                type_name: type_name.unwrap_or_default().to_owned(),
                summary: paragraph
                    .join(" ")
                    .replace("](docs/reference/", "](")
                    .replace("](docs/", "](../"),
            });
        }
    }
    members
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_has_its_own_first_paragraph() {
        let source = "
    block {
        /// See [a](docs/guide/a.md)
        /// and [b](docs/reference/b.md).
        ///
        /// For developers.
        #[attribute]
        size: u64 = 1, 0..=2;

        Variant {
            /// Nested.
            inner: u8,
        }
        pub plain: Vec<u8>,
    }
        outside: u8,";
        let found = members(source, "block {");
        let found: Vec<[&str; 3]> =
            found.iter().map(|m| [&*m.name, &*m.type_name, &*m.summary]).collect();
        let size = ["size", "u64", "See [a](../guide/a.md) and [b](b.md)."];
        assert_eq!(found, [size, ["Variant", "", ""], ["plain", "Vec<u8>", ""]]);
        assert!(members(source, "other {").is_empty());
    }
}
