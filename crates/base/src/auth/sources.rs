//! The users that a node's settings name: `auth.password`, `auth.password_file` and `auth.acl_file`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use encoding_rs::{Encoding, UTF_8};
use raftcache_core::cluster::stored_users::{Fingerprints, StoredUsers, USERS_MAX, UserRecord};

use super::auth_settings::AuthSettings;
use super::password::{PasswordDigest, PasswordHash, warning_of};
use super::user::{DEFAULT_USER, User};
use crate::runtime::secret::Secret;

/// Longest file, with its comments.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// Names the setting and the line, and never a password.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct SourceError(String);

#[derive(Clone, Copy, PartialEq, Eq)]
enum SourceKind {
    Password,
    AclFile,
}

/// The users of one setting, with their passwords hashed.
#[derive(Clone)]
pub struct UserSource {
    kind: SourceKind,
    digest: PasswordDigest,
    /// A slow, salted hash of `digest`, because the setting holds passwords.
    fingerprint: String,
    users: Vec<User>,
}

impl AuthSettings {
    /// Reads the settings that differ from those that were `imported`. Blocks for the files and for each password.
    ///
    /// # Errors
    /// A file is unreadable, empty or malformed, or a limit is exceeded.
    pub fn new_sources(
        &self,
        imported: &Fingerprints,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<UserSource>, SourceError> {
        let password = read_password("auth.password", &self.password, &self.password_file)?;
        let setting = if self.password.is_empty() { "auth.password_file" } else { "auth.password" };
        warnings.extend(password.as_ref().and_then(|password| warning_of(setting, password)));
        let mut sources = Vec::new();
        if is_set(&self.acl_file) {
            let source = read(&self.acl_file)
                .and_then(|text| of_acl_file(&text, imported, password.is_some(), warnings));
            sources.extend(
                source.map_err(|problem| in_file("auth.acl_file", &self.acl_file, &problem))?,
            );
        }
        if let Some(password) =
            password.filter(|text| !fits(&imported.password, PasswordDigest::of(text)))
        {
            let user = User::open_default().with_rules([&[b">", &password[..]].concat()[..]]);
            let user = user.map_err(|problem| SourceError(format!("{setting}: {problem}")))?;
            sources.push(UserSource::new(
                SourceKind::Password,
                PasswordDigest::of(&password),
                vec![user],
            ));
        }
        let mut all = StoredUsers::default();
        sources.iter().for_each(|source| source.apply(&mut all));
        all.check().map_err(|problem| in_file("auth.acl_file", &self.acl_file, &problem))?;
        Ok(sources)
    }
}

/// The password that `setting` gives, or the file that its sibling with the suffix `_file` names. Blocks on the device.
///
/// # Errors
/// Both are set, or the file is unreadable, empty or malformed.
pub fn read_password(
    setting: &str,
    inline: &Secret,
    file: &Path,
) -> Result<Option<Vec<u8>>, SourceError> {
    if !is_set(file) {
        return Ok((!inline.is_empty()).then(|| inline.expose().into()));
    }
    if !inline.is_empty() {
        return Err(SourceError(format!("{setting} and {setting}_file are both set: keep one")));
    }
    let refused = |problem: &str| in_file(&format!("{setting}_file"), file, problem);
    let text = read(file).map_err(|problem| refused(&problem))?;
    let password = raftcache_client::shared::password_file::password_of(&text);
    if password.trim_ascii().is_empty() {
        return Err(refused("the file is empty"));
    }
    if password.iter().any(|byte| b"\r\n".contains(byte)) {
        return Err(refused("the file has more than one line"));
    }
    Ok(Some(password.to_vec()))
}

fn is_set(path: &Path) -> bool {
    !path.as_os_str().is_empty()
}

fn in_file(setting: &str, path: &Path, problem: &str) -> SourceError {
    SourceError(format!("{setting}: {}: {problem}", path.display()))
}

/// The file without its byte order mark. It is not decoded, because a password may have any bytes.
fn read(path: &Path) -> Result<Vec<u8>, String> {
    let mut text = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut text));
    if read.map_err(|error| error.to_string())? as u64 > FILE_BYTES_MAX {
        return Err(format!("the file has more than {FILE_BYTES_MAX} bytes"));
    }
    match Encoding::for_bom(&text) {
        None => Ok(text),
        Some((encoding, mark_bytes)) if encoding == UTF_8 => Ok(text.split_off(mark_bytes)),
        Some(_) => Err("the file is UTF-16: save it as UTF-8".to_owned()),
    }
}

fn fits(fingerprint: &str, digest: PasswordDigest) -> bool {
    PasswordHash::parse(fingerprint.as_bytes()).is_some_and(|hash| hash.matches(digest))
}

/// `None` if the file was imported. Comments, spacing and the order of lines do not count as a change.
fn of_acl_file(
    text: &[u8],
    imported: &Fingerprints,
    has_password: bool,
    warnings: &mut Vec<String>,
) -> Result<Option<UserSource>, String> {
    let mut lines = BTreeMap::new();
    for (line, number) in text.split(|byte| *byte == b'\n').zip(1..) {
        let words =
            Vec::from_iter(line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()));
        match words[..] {
            [] | [[b'#', ..], ..] => {}
            [b"user", name, ..] => {
                if let Some((first, _)) = lines.insert(name, (number, words)) {
                    return Err(format!("line {number}: line {first} has the same user"));
                }
            }
            _ => return Err(format!("line {number}: expected `user <name> <rules>`")),
        }
    }
    if !(1..=USERS_MAX).contains(&lines.len()) {
        return Err(format!("the file must have 1 to {USERS_MAX} users, not {}", lines.len()));
    }
    let canonical = Vec::from_iter(lines.values().map(|(_, words)| words.join(&b' ')));
    let digest = PasswordDigest::of(&canonical.join(&b'\n'));
    if fits(&imported.acl_file, digest) {
        return Ok(None);
    }
    if has_password && let Some((line, _)) = lines.remove(DEFAULT_USER.as_bytes()) {
        warnings.push(format!(
            "auth.acl_file: line {line}: the user default is ignored, because auth.password sets it"
        ));
    }
    let users = lines.into_iter().map(|(name, (number, words))| {
        let user = User::new(name).and_then(|user| user.with_rules(words[2..].iter().copied()));
        user.map_err(|problem| format!("line {number}: {problem}"))
    });
    Ok(Some(UserSource::new(SourceKind::AclFile, digest, users.collect::<Result<_, _>>()?)))
}

impl UserSource {
    fn new(kind: SourceKind, digest: PasswordDigest, users: Vec<User>) -> Self {
        let fingerprint = PasswordHash::new(digest, rand::random()).to_string();
        UserSource { kind, digest, fingerprint, users }
    }

    pub fn setting(&self) -> &'static str {
        match self.kind {
            SourceKind::Password => "auth.password",
            SourceKind::AclFile => "auth.acl_file",
        }
    }

    /// Whether these fingerprints name this source. Blocks for a hash.
    pub(super) fn is_in(&self, imported: &Fingerprints) -> bool {
        let known = match self.kind {
            SourceKind::Password => &imported.password,
            SourceKind::AclFile => &imported.acl_file,
        };
        *known == self.fingerprint || fits(known, self.digest)
    }

    pub(super) fn mark(&self, imported: &mut Fingerprints) {
        match self.kind {
            SourceKind::Password => imported.password.clone_from(&self.fingerprint),
            SourceKind::AclFile => imported.acl_file.clone_from(&self.fingerprint),
        }
    }

    pub fn apply(&self, users: &mut StoredUsers) {
        let is_from_file = self.kind == SourceKind::AclFile;
        if is_from_file {
            // Without its record, `default` would be open.
            users.records.retain(|name, record| !record.is_from_file || name == DEFAULT_USER);
        }
        for user in &self.users {
            users
                .records
                .insert(user.name().to_owned(), UserRecord { rules: user.rules(), is_from_file });
        }
        self.mark(&mut users.imported);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Imports a file, and returns how many sources were new.
    fn import(
        kind: SourceKind,
        text: &[u8],
        users: &mut StoredUsers,
    ) -> Result<usize, SourceError> {
        let (file, mut settings) =
            (tempfile::NamedTempFile::new().unwrap(), AuthSettings::default());
        std::fs::write(file.path(), text).unwrap();
        match kind {
            SourceKind::Password => settings.password_file = file.path().into(),
            SourceKind::AclFile => settings.acl_file = file.path().into(),
        }
        let sources = settings.new_sources(&users.imported, &mut Vec::new())?;
        sources.iter().for_each(|source| source.apply(users));
        Ok(sources.len())
    }

    #[test]
    fn only_a_change_of_content_is_imported() {
        let mut users = StoredUsers::default();
        assert_eq!(import(SourceKind::Password, b"\xef\xbb\xbfa (b \r\n", &mut users).unwrap(), 1);
        let inline =
            AuthSettings { password: "a (b ".to_owned().into(), ..AuthSettings::default() };
        assert!(inline.new_sources(&users.imported, &mut Vec::new()).unwrap().is_empty());
        for (text, new) in [
            ("user a on (~k +get)\nuser default off", 1),
            ("\u{feff}# all\r\nuser default off\r\n\r\n\tuser  a on (~k +get)\r\n", 0),
            ("user b", 1),
        ] {
            assert_eq!(
                import(SourceKind::AclFile, text.as_bytes(), &mut users).unwrap(),
                new,
                "{text}"
            );
        }
        assert_eq!(Vec::from_iter(users.records.keys()), ["b", "default"]);
    }

    #[test]
    fn an_acl_file_keeps_bytes_that_are_not_utf8() {
        let mut users = StoredUsers::default();
        for (text, new) in [
            (&b"user a on >\xfc"[..], 1),
            (b"\xef\xbb\xbf# f\xfcr a\r\nuser a on >\xfc\r\n", 0),
            (b"user a on >\xfd", 1),
        ] {
            assert_eq!(import(SourceKind::AclFile, text, &mut users).unwrap(), new, "{text:?}");
        }
    }

    #[test]
    fn errors_name_the_line_and_no_password() {
        for (kind, text, expected) in [
            (SourceKind::Password, &b" \r\n"[..], "is empty"),
            (SourceKind::Password, b"hunter2\nx", "more than one line"),
            (SourceKind::Password, b"\xff\xfea\0", "UTF-16"),
            (SourceKind::Password, &b"hunter2".repeat(200), "at most 1024"),
            (SourceKind::AclFile, b"# nobody", "not 0"),
            (SourceKind::AclFile, b"\nrequirepass hunter2", "line 2"),
            (SourceKind::AclFile, b"#\n\nuser a on hunter2", "line 3"),
            (SourceKind::AclFile, b"user a\nuser a >hunter2", "line 2: line 1"),
        ] {
            let error = import(kind, text, &mut StoredUsers::default()).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }
}
