// Package etcdfile reads and writes etcd's database file: a member's member/snap/db, or a snapshot.
//
// The package knows nothing of a server: no log, no index, no network. A [Row] is a change in etcd's key bucket that has survived
// compaction. [Meta] holds everything else.
//
// # The file
//
// The file is a bbolt database. The bucket "key" holds the history, with one row for each change:
//
//	main revision, 8 bytes | _ | sub, 8 bytes | t if it is a tombstone   →   mvccpb.KeyValue
//
// Other buckets hold the leases, alarms, members, users and roles. The bucket "meta" describes the whole file. A snapshot is a
// database followed by its sha256. A database is a multiple of 512 bytes long, so the file's length shows whether a hash follows.
//
// The command "etcdutl snapshot restore --bump-revision" raises the revision by adding an empty row, called a bump marker here.
// The command also schedules a compaction at that row. etcd treats the row as a version of the empty key, and never shows it.
//
// # Writing
//
// A [Writer] gets its rows in ascending order, so it lays the pages out itself. bbolt would search for each row's place, and map the
// whole file. The Writer writes the meta pages last, after a sync. So etcd and [Open] refuse a file that a crash has left unfinished.
// [Pipe] sends the pages as they are made, by the rules in pipe.go.
//
// # Reading
//
// bbolt trusts its file: a damaged file can make bbolt panic, fault or recurse forever. So [Open] does not use bbolt, and reads the
// pages through ReadAt. Open checks every offset, length and reference, and visits each page at most once per pass. The memory for
// page buffers is limited for any file. Open checks the whole file before it returns.
//
// A file may have a compaction that is scheduled but unfinished. etcd would finish it before serving clients, so [File.Rows] omits the
// rows that this compaction would free.
//
// Open unpacks a gzip file to a temporary file. It knows no other packed format.
//
// Without a sha256, damage can go unnoticed, because bbolt has checksums only for its two meta pages. Open requires both pages
// to be valid. bbolt would accept a file with only one valid meta page, and could then lose the last transaction.
//
// Open never writes to the file. It refuses a file that is in use by a running etcd.
//
// # Concurrency
//
// A File is safe for concurrent use. A Writer and a [Stream] are not.
package etcdfile
