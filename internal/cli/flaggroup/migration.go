package flaggroup

import (
	"time"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/migrate"
)

// quietTime is the default of --quiet-time. Kubernetes' controllers renew their leases every 2 seconds.
const quietTime = 3 * time.Second

// MigrationFlags are the names of the flags of DefineMigration.
var MigrationFlags = []string{"from-password-file", "lost-quorum", "wal-dir", "ignore-wal", "renumber", "quiet-time", "tmp-dir"}

// DefineMigration defines the flags that say how the source of a migration is read.
func DefineMigration(f *command.Flags, o *migrate.Options, passwordFile *string) {
	o.QuietTime = quietTime
	f.Own("--from-password-file FILE", "a file with the password for the source's database, or for its etcd user", passwordFile)
	f.Own("--lost-quorum", "copy from a running server even if it lags behind its cluster or has no leader", &o.LostQuorum)
	f.Own("--wal-dir DIR", "the --wal-dir of the source's server, if the source is a data directory", &o.WALDir)
	f.Own("--ignore-wal", "if the source's server did not shut down cleanly, copy only its database, and ignore the write-ahead log", &o.IgnoreWAL)
	f.Own("--renumber", "for kine: assign new revisions to changes that have the same revision, and to all later changes", &o.Renumber)
	f.Own("--quiet-time DURATION", "how long to check that a running source receives no writes, before the target is written; "+quietTime.String()+" if not given", &o.QuietTime)
	f.Own("--tmp-dir DIR", "the directory for a temporary copy; TMPDIR if not given", &o.TempDir)
}
