//! A data directory in memory, so that hundreds of workers do not queue at the host's one disk.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use fabric::Disk;
use parking_lot::Mutex;

#[derive(Debug, Clone, Default)]
struct MemoryFile(Arc<Mutex<Vec<u8>>>);

impl fabric::StorageBackend for MemoryFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.lock().len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let (content, range) = (self.0.lock(), offset as usize..offset as usize + out.len());
        out.copy_from_slice(content.get(range).ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.lock().resize(len as usize, 0);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let (mut content, end) = (self.0.lock(), offset as usize + data.len());
        if content.len() < end {
            content.resize(end, 0);
        }
        content[offset as usize..end].copy_from_slice(data);
        Ok(())
    }
}

#[derive(Debug, Default)]
pub(super) struct MemoryDisk(Mutex<BTreeMap<String, MemoryFile>>);

impl Disk for MemoryDisk {
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.lock().get(name).map(|file| file.0.lock().clone()))
    }

    fn write(&self, name: &str, content: &[u8]) -> io::Result<()> {
        self.0.lock().insert(name.to_owned(), MemoryFile(Arc::new(Mutex::new(content.to_vec()))));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.lock().remove(name);
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut files = self.0.lock();
        let file = files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        files.insert(to.to_owned(), file);
        Ok(())
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        Ok(self.0.lock().contains_key(name))
    }

    fn open_storage(&self, name: &str, _grows: bool) -> io::Result<Box<dyn fabric::StorageBackend>> {
        Ok(Box::new(self.0.lock().entry(name.to_owned()).or_default().clone()))
    }
}
