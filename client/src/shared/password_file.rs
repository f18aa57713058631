//! The password in a file. Nodes, clients and the command line must read the same one.

/// The only line of `file` that is not blank, with its spaces. A byte order mark is dropped. Without such a single line, the
/// result is the whole text without its last line ends.
pub fn password_of(file: &[u8]) -> &[u8] {
    let mut text = file.strip_prefix("\u{feff}".as_bytes()).unwrap_or(file);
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
