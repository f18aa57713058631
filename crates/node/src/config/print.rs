//! `--print-config`: the effective configuration, and where each value came from.

use super::Loaded;

impl Loaded {
    /// The effective configuration with the source of each value, as TOML that can be used as a configuration file.
    pub fn render(&self) -> String {
        let mut keys: Vec<(&str, &str, String)> = Vec::new();
        let all = self.config.keys();
        for (path, value) in &all {
            let (section, key) = path.rsplit_once('.').unwrap_or(("", path));
            keys.push((section, key, format!("{key} = {value}")));
        }
        // A section ends where the next begins, so subsections come after its own keys.
        keys.sort();
        let (mut out, mut current) = (String::new(), "");
        for (section, key, line) in keys {
            if section != current {
                out.push_str(&format!("\n[{section}]\n"));
                current = section;
            }
            let path = if section.is_empty() { key.to_owned() } else { format!("{section}.{key}") };
            out.push_str(&format!("{line:<40} # from {}\n", self.origin(&path)));
        }
        out
    }
}
