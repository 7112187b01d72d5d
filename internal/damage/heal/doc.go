// Package heal repairs the damaged values of a running store from a backup, and reports what remains as the condition damaged_value.
//
// A [Healer] runs in the server, and reads the server's continuous backup. [Supply] does the same from a client, for a backup that the
// server cannot read. The package knows no SQL and no flags, and opens no bucket itself.
//
// A value is taken only if it matches the stored checksum of its entry. So a backup of another history does no harm. Healing makes no
// revision, and needs no leader.
//
// Without damage, a Healer reads its [Note] once, and then sleeps without a timer. So it costs an idle store nothing.
//
// All methods of a Healer are safe for concurrent use.
package heal
