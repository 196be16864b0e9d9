CREATE TABLE attachments (
  note INTEGER NOT NULL REFERENCES notes (id) ON DELETE CASCADE,
  content BLOB
);
