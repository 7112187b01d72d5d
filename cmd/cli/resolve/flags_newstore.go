package resolve

import (
	"slices"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/config"
)

// DefineNewStore defines the flags that say where a restore puts a store, and for which member.
func DefineNewStore(f *command.Flags, o *config.Options) {
	*o = config.Default()
	o.Machine = f.Program.Machine
	o.DataDir = ""
	f.Under("Flags for the new store", func() {
		f.Own("--data-dir DIR", "the data directory, which must be missing or empty; NAME.etcd if not given", &o.DataDir)
		f.Own("--wal-dir DIR", "a separate directory for the Raft log, for a member of a cluster", &o.WALDir)
		f.Own("--name NAME", "the member's name; 'default' if not given", &o.Name)
		f.Own("--initial-cluster LIST", "the members of the new cluster, as name=url,name=url", &o.InitialCluster)
		f.Own("--initial-cluster-token TOKEN", "a string that distinguishes this cluster from others; etcd-cluster if not given", &o.InitialClusterToken)
		f.Own("--initial-advertise-peer-urls LIST", "the URLs at which the other members reach this one", &o.AdvertisePeerURLs)
		DefinePeers(f, o)
		f.Own("--datastore URL", "restore into a PostgreSQL database. The URL is that of the server's --datastore", &o.Datastore)
		f.Own("--datastore-name NAME", "the schema in the database, which must not exist; "+o.DatastoreName+" if not given", &o.DatastoreName)
		f.Own("--datastore-password-file FILE", "a file with the database's password", &o.DatastorePasswordFile)
	})
	DefineLocal(f)
}

// CompleteNewStore checks the flags of DefineNewStore, and fills in their defaults.
func CompleteNewStore(f *command.Flags, o *config.Options) error {
	if o.Datastore != "" && (o.DataDir != "" || o.WALDir != "") {
		return command.UsageError("--datastore cannot be used together with --data-dir or --wal-dir")
	}
	if o.Datastore != "" {
		if err := WithoutPeers(f, o); err != nil {
			return err
		}
	}
	if err := CompletePeers(f, o); err != nil {
		return err
	}
	o.EnsureDefaults()
	if o.Datastore != "" {
		o.DataDir = "" // the data go to a database, so the default data directory is not needed
	}
	if err := o.ValidateDatastore(); err != nil {
		return command.AsUsage(err)
	}
	return nil
}

// DefinePeers defines --peers for a command that makes a data directory. The server's variable counts: without it, the new member would
// get a peer URL at which no other peer finds it.
func DefinePeers(f *command.Flags, o *config.Options) {
	f.Server("--peers LIST", "the server's --peers. Run the command only for the first peer, with that peer's --name. The other peers then join it", &o.Peers)
}

// WithoutPeers is called if the command makes no data directory. It refuses the flag --peers, and drops the variable.
func WithoutPeers(f *command.Flags, o *config.Options) error {
	if f.Given("peers") && o.Peers != "" {
		return command.UsageError("--peers is only for a new data directory: remove the flag")
	}
	o.Peers = ""
	return nil
}

// CompletePeers checks the flag of DefinePeers. Call it before EnsureDefaults. --initial-cluster overrides the variable.
func CompletePeers(f *command.Flags, o *config.Options) error {
	others := []string{"initial-cluster", "initial-cluster-token", "initial-advertise-peer-urls"}
	switch i := slices.IndexFunc(others, f.Given); {
	case o.Peers == "":
		return nil
	case !f.Given("peers") && f.Given("initial-cluster"):
		o.Peers = ""
		return nil
	case i >= 0:
		return command.UsageError("--%s is not possible with --peers or KEELSON_PEERS, which describes the member itself: remove it, or give --peers=", others[i])
	}
	if err := restore.CheckFirstPeer(o); err != nil {
		return command.UsageError("%v. %s. For a separate copy, give --peers=", err, restore.AloneAdvice)
	}
	o.AdvertisePeerURLs = nil // EnsureDefaults derives them
	return nil
}

// CheckNewRevision checks the value of --new-revision. An empty store has revision 1.
func CheckNewRevision(f *command.Flags, revision int64) error {
	if f.Given("new-revision") && (revision <= 1 || revision > lineage.MaxKnownRevision) {
		return command.UsageError("--new-revision %d is out of range", revision)
	}
	return nil
}
