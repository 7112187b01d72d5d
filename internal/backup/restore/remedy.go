package restore

import (
	"cmp"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// AcceptCommand returns the line for a shell that accepts a loss in the place of these options.
func AcceptCommand(o *config.Options, flags ...string) string {
	return acceptWords(o, flags...).String()
}

func acceptWords(o *config.Options, flags ...string) remedy.Words {
	return slices.Concat([]string{"keelson", "backup", "accept"}, o.BackupDestination().WriteFlags(), flags)
}

// SnapshotStep returns the step that makes the data of an empty server from a snapshot in its place.
func SnapshotStep(o *config.Options, b destination.Snapshot) remedy.Step {
	return remedy.Run("restore that snapshot", slices.Concat([]string{"keelson", "restore"}, snapshotFlags(o, b), serverFlags(o))...)
}

// TimelineStep is like SnapshotStep, for a timeline.
func TimelineStep(o *config.Options, store archive.StoreID, timeline archive.TimelineID) remedy.Step {
	flags := slices.Concat(o.BackupDestination().ReadFlags(), identityFlags(o), timelineFlags(store, timeline), serverFlags(o))
	return remedy.Run("restore that timeline", append([]string{"keelson", "restore"}, flags...)...)
}

func timelineFlags(store archive.StoreID, timeline archive.TimelineID) []string {
	return []string{"--backup-store=" + store.String(), "--timeline=" + timeline.String()}
}

func snapshotFlags(o *config.Options, b destination.Snapshot) []string {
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

// Remedies makes the plans for the conditions of one backup's place.
type Remedies struct {
	// Flags name the backup's place. Server is set if they also name the data of the server. Hosted is the name of a host's store.
	Flags  *config.Options
	Server bool
	Hosted string
	// HostFlags lead keelson store to that host.
	HostFlags []string
	// Installed is set if keelson restore --local finds the server, and can stop and start it.
	Installed bool
	// Dir is the --dir of keelson init or keelson join, or "".
	Dir string
	// Members returns the store's present members. Optional.
	Members func() []*mvcc.Member
}

const (
	keepStore    = "you keep the store as it is"
	laterWrites  = "the writes that only this store has"
	buriedWrites = "the buried writes, once they expire from the backup"
)

// Snapshot returns the plan for a buried snapshot.
func (r Remedies) Snapshot(b destination.Snapshot) remedy.Plan {
	return r.buried(snapshotFlags(r.Flags, b), "--snapshot="+b.Name())
}

// Timeline returns the plan for a timeline with buried writes.
func (r Remedies) Timeline(store archive.StoreID, timeline archive.TimelineID) remedy.Plan {
	choice := timelineFlags(store, timeline)
	return r.buried(r.source(choice...), choice...)
}

// buried recommends the way that deletes nothing at once, and needs no outage.
func (r Remedies) buried(source []string, choice ...string) remedy.Plan {
	return remedy.If(keepStore, r.Accept("discard the buried writes", choice...)).Losing(buriedWrites).
		OrIf("you need the buried writes", r.restoreSteps(source)...).Losing(laterWrites)
}

// Accept returns the step that accepts a loss.
func (r Remedies) Accept(purpose string, flags ...string) remedy.Step {
	return remedy.Run(purpose, acceptWords(r.Flags, flags...)...)
}

// Verify returns the step that verifies the backup again.
func (r Remedies) Verify(flags ...string) remedy.Step {
	key := identityFlags(r.Flags)
	if key == nil && len(r.Flags.BackupRecipients) > 0 {
		key = []string{"--backup-identity-file=KEY_FILE"}
	}
	words := slices.Concat([]string{"keelson", "backup", "verify"}, r.Flags.BackupDestination().ReadFlags(), key, flags)
	return remedy.Run("verify the backup again", words...)
}

// OtherStore returns the plan for a place that has the continuous backup of another store too.
func (r Remedies) OtherStore(own, other archive.StoreID) remedy.Plan {
	retire := func(whose string, id archive.StoreID) remedy.Step {
		return r.Accept("let a restore skip "+whose+" backup", "--backup-store="+id.String(), "--retire")
	}
	plan := remedy.If("the other store no longer runs, and you keep this one", retire("the other store's", other))
	back := r.restoreSteps(r.source("--backup-store=" + other.String()))
	if r.Hosted != "" { // a host's store keeps its ID and its folder
		return plan.OrIf("you need the other store's data", back...).Losing(laterWrites)
	}
	return plan.OrIf("you need the other store's data", append(back, retire("the replaced store's", own))...).Losing(laterWrites).
		OrIf("the other store still runs", append(r.Elsewhere(), retire("this store's old", own))...)
}

// Rival returns the plan for a place to which a clone of the store writes too. The clone shows the same plan.
func (r Remedies) Rival(place string) remedy.Plan {
	const staysOff = "It must not start again with that destination"
	plan := remedy.If("this store has the right data",
		remedy.StopOther("the other server that writes to "+place).Noting(staysOff), remedy.Wait("this condition has ended"))
	if r.Hosted == "" {
		plan = plan.OrIf("this store is the copy, and is to keep running", r.Elsewhere()...)
	}
	return plan.OrIf("the other server has the right data", remedy.Redirect("this store's clients", "the other server"), r.onAll(remedy.Stop()).Noting(staysOff)).
		Losing("the writes that only this store has")
}

// Chosen returns the plan for a server whose --backup-store names another store than its own.
func (r Remedies) Chosen(own archive.StoreID) remedy.Plan {
	anew := slices.Concat([]remedy.Step{r.onAll(remedy.Stop())}, r.moveData(), []remedy.Step{r.onAll(remedy.Start())})
	return remedy.If(keepStore, r.Change("backup-store", own.String())...).OrIf("you need that store's data", anew...).Losing(laterWrites)
}

// Elsewhere returns the steps that give the store another destination.
func (r Remedies) Elsewhere() []remedy.Step { return r.Change("backup-to", "DESTINATION") }

// AllowEmpty returns the step that lets a server of keelson init begin an empty store. Other servers need none.
func (r Remedies) AllowEmpty() []remedy.Step {
	if r.Flags.PKIDir == "" {
		return nil
	}
	return []remedy.Step{remedy.Run("allow an empty store", remedy.Keelson(r.Dir, "init", "--empty")...)}
}

// Change returns the steps that change a setting of all the store's servers.
func (r Remedies) Change(setting, value string) []remedy.Step {
	return []remedy.Step{r.onAll(remedy.Set(setting, value)), r.onAll(remedy.Restart())}
}

// IntoEmpty returns the step that restores the newest backup, for a stopped server whose data is gone.
func (r Remedies) IntoEmpty() remedy.Step {
	return remedy.Run("restore the backup", slices.Concat([]string{"keelson", "restore"}, r.source(), serverFlags(r.Flags))...)
}

// Newest returns the steps that replace the store by its newest backup.
func (r Remedies) Newest() []remedy.Step { return r.restoreSteps(r.source()) }

// From returns the steps that replace the store by a snapshot or a backup that the operator has.
func (r Remedies) From(source string) []remedy.Step {
	return r.restoreSteps([]string{"--from=" + source})
}

// Earlier returns the steps that replace the store by an earlier state, which the operator chooses.
func (r Remedies) Earlier() []remedy.Step {
	if !r.Flags.BackupDestination().IsSet() {
		return r.From("BACKUP")
	}
	return r.restoreSteps(r.source("--to=MOMENT"))
}

// source returns the flags for a choice within the place. A host knows the place of its store.
func (r Remedies) source(choice ...string) []string {
	if r.Hosted != "" {
		return choice
	}
	return slices.Concat(r.Flags.BackupDestination().ReadFlags(), identityFlags(r.Flags), choice)
}

// others returns the names of the other servers that have data of their own.
func (r Remedies) others() (names []string) {
	o := r.Flags
	if o.Datastore != "" || r.Hosted != "" {
		return nil
	}
	if peers, err := selfmanage.ParsePeers(o.Peers); err == nil && o.Peers != "" {
		for _, p := range peers {
			names = append(names, p.Name)
		}
	} else {
		names, _ = r.asNow().Others() // with discovery there is no list
	}
	if r.Members != nil {
		for _, m := range r.Members() {
			names = append(names, m.Name)
		}
	}
	slices.Sort(names)
	return slices.DeleteFunc(slices.Compact(names), func(name string) bool { return name == o.Name || name == "" })
}

// asNow returns the flags with the present members in --initial-cluster. Members may have come and gone since that flag was written.
func (r Remedies) asNow() *config.Options {
	if r.Members == nil {
		return r.Flags
	}
	now := *r.Flags
	var list []string
	for _, url := range now.AdvertisePeerURLs.Strings() {
		list = append(list, now.Name+"="+url)
	}
	members := r.Members()
	for _, m := range members {
		for _, url := range m.PeerURLs {
			if m.Name != "" && m.Name != now.Name {
				list = append(list, m.Name+"="+url)
			}
		}
	}
	if len(members) > 0 {
		now.InitialCluster = strings.Join(list, ",")
	}
	return &now
}

func (r Remedies) onAll(s remedy.Step) remedy.Step {
	if !r.Server || r.Flags.Datastore != "" || len(r.others()) > 0 {
		return s.On(remedy.AllServers)
	}
	return s
}

// restoreSteps returns the steps that replace the store, for this kind of cluster.
func (r Remedies) restoreSteps(source []string) []remedy.Step {
	const purpose = "restore the backup"
	restore := func(flags ...string) remedy.Step {
		return remedy.Run(purpose, slices.Concat([]string{"keelson", "restore"}, source, flags)...)
	}
	stop, start, others := r.onAll(remedy.Stop()), r.onAll(remedy.Start()), r.others()
	switch {
	case r.Hosted != "":
		return []remedy.Step{remedy.Run(purpose, slices.Concat([]string{"keelson", "store", "restore", r.Hosted}, source, r.HostFlags)...)}
	case !r.Server:
		return []remedy.Step{
			stop, remedy.MoveAway(remedy.DataDirectory).On(remedy.AllServers),
			restore("--data-dir=DIR").Noting("The restore also takes the server's --name and its --peers or --initial-cluster"), start,
		}
	case r.Dir != "" && r.Flags.Datastore == "":
		all := selfmanage.Peers{{Name: r.Flags.Name}}
		for _, name := range others {
			all = append(all, selfmanage.Peer{Name: name})
		}
		return selfmanage.Site{Name: r.Flags.Name, Installation: selfmanage.Installation{Dir: r.Dir}}.Restore(all, source).Steps()
	case r.Installed && r.Flags.Datastore == "" && len(others) == 0:
		return []remedy.Step{restore("--local")}
	case r.Installed && r.Flags.Datastore == "":
		rejoin := remedy.Run("join the restored server", "keelson", "restore", "--local", "--rejoin")
		return []remedy.Step{remedy.Stop().On(others...), restore("--local"), rejoin.On(others...)}
	}
	o := r.asNow()
	first := restore(serverFlags(o)...)
	if o.Datastore != "" && o.DatastorePasswordFile == "" { // a plan never shows the password of the URL
		first = first.Noting("If the database asks for a password, set PGPASSWORD")
	}
	steps := slices.Concat([]remedy.Step{stop}, r.moveData(), []remedy.Step{first})
	if o.Datastore == "" && o.Peers == "" { // the other founders would otherwise found an empty cluster
		founders, _ := o.Founders()
		names, _ := o.Others()
		for _, name := range names {
			steps = append(steps, restore("--data-dir=DIR", "--name="+name, "--initial-cluster="+o.InitialCluster,
				"--initial-cluster-token="+o.InitialClusterToken, "--initial-advertise-peer-urls="+founders[name].String(), "--new-revision=REVISION").
				On(name).Noting("DIR is that server's data directory, and REVISION is what the first restore has printed"))
		}
	}
	return append(steps, start)
}

// moveData returns the steps that set the data of all stopped servers aside.
func (r Remedies) moveData() []remedy.Step {
	o := r.Flags
	if o.Datastore != "" {
		return []remedy.Step{remedy.Execute(pgclient.SetAside(o.DatastoreName))}
	}
	var steps []remedy.Step
	for _, dir := range []string{o.DataDir, o.WALDir} {
		if _, err := os.Lstat(dir); err == nil {
			steps = append(steps, remedy.MoveAway(Absolute(dir)))
		}
	}
	if others := r.others(); len(others) > 0 {
		steps = append(steps, remedy.MoveAway(remedy.DataDirectory).On(others...))
	}
	return steps
}

// Absolute returns a path that also holds in the operator's working directory, if it can.
func Absolute(path string) string {
	if abs, err := filepath.Abs(path); err == nil {
		return abs
	}
	return path
}
