package restore

import (
	"cmp"
	"fmt"
	"path/filepath"
	"slices"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/server/config"
)

// AcceptCommand returns the line for a shell that accepts a loss in the place of these options.
func AcceptCommand(o *config.Options, flags ...string) string {
	return condition.Command(slices.Concat([]string{"keelson", "backup", "accept"}, o.BackupDestination().WriteFlags(), flags)...)
}

// SnapshotCommand returns the line for a shell that makes this server's data from a snapshot in its place.
func SnapshotCommand(o *config.Options, b backup.Backup) string {
	return condition.Command(slices.Concat([]string{"keelson", "restore"}, snapshotFlags(o, b), serverFlags(o))...)
}

// TimelineCommand is like SnapshotCommand, for a timeline.
func TimelineCommand(o *config.Options, store archive.StoreID, timeline archive.TimelineID) string {
	flags := slices.Concat(o.BackupDestination().ReadFlags(), identityFlags(o), timelineFlags(store, timeline), serverFlags(o))
	return condition.Command(append([]string{"keelson", "restore"}, flags...)...)
}

func timelineFlags(store archive.StoreID, timeline archive.TimelineID) []string {
	return []string{"--backup-store=" + store.String(), "--timeline=" + timeline.String()}
}

func snapshotFlags(o *config.Options, b backup.Backup) []string {
	flags := o.BackupDestination().FileFlags(b.Name())
	if b.Encrypted {
		flags = append(flags, identityFlags(o)...)
	}
	return flags
}

func identityFlags(o *config.Options) []string {
	if o.BackupIdentityFile == "" {
		return nil
	}
	return []string{"--backup-identity-file=" + Absolute(o.BackupIdentityFile)}
}

// serverFlags returns the flags with which a restore makes this server's data.
func serverFlags(o *config.Options) []string {
	switch flags := DataFlags(o); {
	case o.Datastore != "":
		return flags
	case CheckFirstPeer(o) != nil:
		return append(flags, "--name="+o.Name, "--peers="+o.Peers, "--alone")
	case o.Peers != "":
		return append(flags, "--name="+o.Name, "--peers="+o.Peers)
	default:
		return append(flags, "--name="+o.Name, "--initial-cluster="+o.InitialCluster, "--initial-cluster-token="+o.InitialClusterToken,
			"--initial-advertise-peer-urls="+o.AdvertisePeerURLs.String())
	}
}

// DataFlags returns the flags that lead a command to the server's data. They hold no password.
func DataFlags(o *config.Options) []string {
	if o.Datastore == "" {
		flags := []string{"--data-dir=" + Absolute(o.DataDir)}
		if o.WALDir != "" {
			flags = append(flags, "--wal-dir="+Absolute(o.WALDir))
		}
		return flags
	}
	flags := []string{"--datastore=" + cmp.Or(datastore.PublicURL(o.Datastore), "URL"), "--datastore-name=" + o.DatastoreName}
	if o.DatastorePasswordFile != "" {
		flags = append(flags, "--datastore-password-file="+Absolute(o.DatastorePasswordFile))
	}
	return flags
}

// Remedies has the two commands for writes that only a backup has: one keeps them, and one gives them up.
type Remedies struct {
	// Flags name the backup's place. Server is set if they also name the data of the server. Hosted is the name of a host's store.
	Flags  *config.Options
	Server bool
	Hosted string
	// HostFlags lead keelson store to that host.
	HostFlags []string
}

// Snapshot returns the remedy for a buried snapshot.
func (r Remedies) Snapshot(b backup.Backup) string {
	return r.text(snapshotFlags(r.Flags, b), "--snapshot="+b.Name())
}

// Timeline returns the remedy for a timeline with buried writes.
func (r Remedies) Timeline(store archive.StoreID, timeline archive.TimelineID) string {
	choice := timelineFlags(store, timeline)
	if r.Hosted != "" {
		return r.text(choice, choice...)
	}
	return r.text(slices.Concat(r.Flags.BackupDestination().ReadFlags(), identityFlags(r.Flags), choice), choice...)
}

// text puts no punctuation behind a command. Only the last one follows "run: ", which is where readers of a remedy look for a command.
func (r Remedies) text(source []string, choice ...string) string {
	return fmt.Sprintf("To restore those writes and drop the store's later ones, %s. To keep the store as it is, and discard the buried writes, run: %s",
		r.restoreSteps(source), r.Accept(choice...))
}

// Accept returns the command that accepts a loss.
func (r Remedies) Accept(flags ...string) string { return AcceptCommand(r.Flags, flags...) }

// OtherStore returns the remedy for a place that has the continuous backup of another store too.
func (r Remedies) OtherStore(own, other archive.StoreID) string {
	retire := func(id archive.StoreID) string { return r.Accept("--backup-store="+id.String(), "--retire") }
	source := []string{"--backup-store=" + other.String()}
	steps := r.restoreSteps(source) // a host's store keeps its ID
	if r.Hosted == "" {
		steps = r.restoreSteps(slices.Concat(r.Flags.BackupDestination().ReadFlags(), identityFlags(r.Flags), source)) + ". Then run " + retire(own) + " once"
	}
	return fmt.Sprintf("If the other store still runs, give it a destination of its own. To continue with its data instead of this store's, %s. "+
		"To keep this store, and let a restore skip the other store, run: %s", steps, retire(other))
}

func (r Remedies) restoreSteps(source []string) string {
	const restoreAll = "stop all servers, move their data away, run %s%s and start the servers"
	command := append([]string{"keelson", "restore"}, source...)
	keep := fmt.Sprintf(restoreAll, condition.Command(command...), " with each server's flags,")
	switch {
	case r.Hosted != "":
		keep = fmt.Sprintf("run %s as an administrator", condition.Command(slices.Concat([]string{"keelson", "store", "restore", r.Hosted}, source, r.HostFlags)...))
	case r.Server && hasOtherFounders(r.Flags):
		keep = fmt.Sprintf("stop all servers, move their data away, run %s on this server, restore each other server as that command says, and start them all",
			condition.Command(append(command, serverFlags(r.Flags)...)...))
	case r.Server:
		keep = fmt.Sprintf(restoreAll, condition.Command(append(command, serverFlags(r.Flags)...)...), "")
	}
	return keep
}

// hasOtherFounders reports whether other members must restore too. They would otherwise found an empty cluster.
func hasOtherFounders(o *config.Options) bool {
	if o.Datastore != "" || o.Peers != "" {
		return false
	}
	founders, _, err := datastore.Founding(o)
	return err == nil && len(founders.Members) > 1
}

// Absolute returns a path that also holds in the operator's working directory, if it can.
func Absolute(path string) string {
	if abs, err := filepath.Abs(path); err == nil {
		return abs
	}
	return path
}
