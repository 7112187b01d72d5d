// Package kinetable reads and fills the table in which kine keeps its keys. The database may be SQLite, Postgres, MySQL or MariaDB.
// The package knows kine's SQL (github.com/k3s-io/kine, pkg/drivers) and nothing of etcd.
//
// The table has a row for each change of a key, and the row's id is the revision of that change:
//
//	id  name  created  deleted  create_revision  prev_revision  lease  value  old_value
//
// The column "lease" is a TTL in seconds, not a lease ID. Two kinds of rows change no key. The row named compact_rev_key stores the
// compact revision in prev_revision. A row named gap-N is a placeholder for id N, which the database allocated but did not use.
//
// A read sees a consistent snapshot, so kine may keep running. Reads in ascending id order scan the table itself, because a damaged
// index may lack rows. Fill creates a table completely or not at all.
package kinetable
