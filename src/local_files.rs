//! Rules for the files of all commands: a path is local, and cached data is private.

use std::path::PathBuf;

use clap::ArgMatches;
use raftcache_cli::backup::Location;
use raftcache_cli::exit::Error;
use raftcache_node::config::url_scheme;
use rustix::fs::Mode;

/// Checks every argument of type `PathBuf` or `Location`. The file system would take `s3://bucket` as a directory `s3:`.
pub(crate) fn refuse_urls(arguments: &ArgMatches) -> Result<(), Error> {
    for id in arguments.ids() {
        if let Ok(Some(location)) = arguments.try_get_one::<Location>(id.as_str())
            && let Some(scheme) = location.directory().and_then(url_scheme)
        {
            return Err(Error::Usage(format!(
                "{scheme}/... is a URL, but not s3://BUCKET/PREFIX. AWS_ENDPOINT_URL selects another provider. \
                 For a local directory of that name, write ./{scheme}/..."
            )));
        }
        // The error means an argument of another type.
        let Ok(Some(mut paths)) = arguments.try_get_many::<PathBuf>(id.as_str()) else { continue };
        if let Some(scheme) = paths.find_map(|path| url_scheme(path)) {
            return Err(Error::Usage(format!(
                "{scheme}//... is a URL, but this argument takes only local files: give a path, and copy \
                 the files with another tool. For a local directory of that name, write ./{scheme}/..."
            )));
        }
    }
    arguments.subcommand().map_or(Ok(()), |(_, inner)| refuse_urls(inner))
}

/// Only the owner may use the files and directories that this process creates from now on. The mask also covers the
/// log engines, which take no mode.
pub(crate) fn make_new_files_private() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}
