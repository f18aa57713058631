//! The password in a file. Nodes, clients and the command line must read the same one.

use super::byte_order_mark::without_bom;

/// The only line of `file` that is not blank, with its spaces. A byte order mark is dropped. Without such a single line, the
/// result is the whole text without its last line ends.
pub fn password_of(file: &[u8]) -> &[u8] {
    let mut text = without_bom(file);
    let mut lines =
        text.split(|byte| b"\r\n".contains(byte)).filter(|line| !line.trim_ascii().is_empty());
    if let (Some(line), None) = (lines.next(), lines.next()) {
        return line;
    }
    while let [rest @ .., b'\r' | b'\n'] = text {
        text = rest;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_keeps_its_bytes() {
        for (file, password) in [
            (&b"a b \n"[..], &b"a b "[..]),
            (b"\xef\xbb\xbfZ\xc3\xbcrich\r\n", b"Z\xc3\xbcrich"),
            (b"\xef\xbb\xbfZ\xfcrich\r\n", b"Z\xfcrich"),
            (b"\xff\xfea\0", b"\xff\xfea\0"),
        ] {
            assert_eq!(password_of(file), password, "{file:?}");
        }
    }
}
