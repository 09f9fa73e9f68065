//! The files that users have uploaded. In a component these are not functions of `Store`, so that only a module that
//! uses files imports them.

#[cfg(target_family = "wasm")]
use crate::bindings::telegraft::machine::files;
use crate::{Command, Failure, File, Query};
#[cfg(not(target_family = "wasm"))]
use crate::{Param, Value};

impl Query<'_> {
    /// A file that is uploaded or attached.
    pub fn file(&self, id: &str) -> Option<File> {
        #[cfg(target_family = "wasm")]
        return files::describe(id);
        #[cfg(not(target_family = "wasm"))]
        self.use_file("describe-file", id)
    }

    /// A path on the project's domain at which anyone gets an attached file, for a limited time. `None` if it is not
    /// attached, or the host cannot serve it. The host rejects a write that calls this.
    pub fn file_link(&self, id: &str) -> Option<String> {
        self.link(id, false)
    }

    /// Like [`Query::file_link`], and a browser saves the file.
    pub fn download_link(&self, id: &str) -> Option<String> {
        self.link(id, true)
    }

    fn link(&self, id: &str, is_download: bool) -> Option<String> {
        #[cfg(target_family = "wasm")]
        return files::link(id, is_download);
        #[cfg(not(target_family = "wasm"))]
        match self.store.use_file("link-file", &[Param::Text(id), Param::Integer(is_download.into())]).pop() {
            Some(Value::Text(link)) => Some(link),
            _ => None,
        }
    }

    #[cfg(not(target_family = "wasm"))]
    fn use_file(&self, request: &str, id: &str) -> Option<File> {
        use Value::{Integer, Text};
        match <[Value; 6]>::try_from(self.store.use_file(request, &[Param::Text(id)])) {
            Ok([Text(id), Text(name), Text(content_type), Integer(size), Text(sha256), Text(uploader)]) => {
                Some(File { id, name, content_type, size: size as u64, sha256, uploader })
            }
            _ => None,
        }
    }
}

/// Changes of files are effects of the write, like rows, and count for the bounds of events.
impl Command<'_> {
    /// Keeps an uploaded file until it is deleted.
    ///
    /// # Errors
    ///
    /// NOT_FOUND if there is no such upload. A file is attached only once, so nobody can claim another's by its id.
    pub fn attach_file(&self, id: &str) -> Result<File, Failure> {
        #[cfg(target_family = "wasm")]
        let file = files::attach(id);
        #[cfg(not(target_family = "wasm"))]
        let file = self.use_file("attach-file", id);
        file.ok_or_else(|| Failure::not_found("there is no such upload: it may have expired, or be attached already"))
    }

    /// Deletes a file that is uploaded or attached. Returns whether there was one.
    pub fn delete_file(&self, id: &str) -> bool {
        #[cfg(target_family = "wasm")]
        return files::delete(id);
        #[cfg(not(target_family = "wasm"))]
        self.use_file("delete-file", id).is_some()
    }
}

#[cfg(test)]
mod tests {
    use crate::{Command, Context, Failure, FailureCode, MemoryStore, Query};

    const CONTEXT: Context = Context { index: 2, time_us: 1, entropy: (1, 2), caller: None };

    #[test]
    fn a_write_sees_its_changes_of_files_which_last_only_if_it_succeeds() {
        let store = MemoryStore::open().unwrap();
        let id = store.upload("a.txt", "text/plain", b"abc", "ada").unwrap();
        let link = || store.read(|store| Ok(Query::new(store, &CONTEXT).download_link(&id))).unwrap();
        let failed = store.entry(|store| {
            let cx = Command::new(store, &CONTEXT);
            assert!(cx.attach_file(&id).is_ok() && cx.attach_file(&id).is_err());
            assert!(cx.delete_file(&id) && cx.file(&id).is_none());
            Err::<(), _>(Failure::internal("no"))
        });
        assert_eq!((failed.unwrap_err().code, link()), (FailureCode::Internal, None));
        let file = store.entry(|store| Command::new(store, &CONTEXT).attach_file(&id)).unwrap();
        assert_eq!((file.size, &file.sha256[..8], &*file.uploader), (3, "ba7816bf", "ada"));
        assert_eq!(link().as_deref(), Some("/files/file-1?download"));

        let in_write = store.entry(|store| Ok(Query::new(store, &CONTEXT).file_link(&id)));
        assert!(in_write.unwrap_err().message.contains("only reads"));
        let in_read = store.read(|store| Ok(Command::new(store, &CONTEXT).delete_file(&id)));
        assert!(in_read.unwrap_err().message.contains("only writes"));
    }
}
