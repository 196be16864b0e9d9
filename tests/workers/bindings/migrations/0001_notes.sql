-- Each check uses its own topic, so that the checks can run repeatedly.
CREATE TABLE notes (
  id INTEGER PRIMARY KEY,
  topic TEXT NOT NULL,
  title TEXT NOT NULL,
  UNIQUE (topic, title)
);
