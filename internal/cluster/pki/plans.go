package pki

import (
	"errors"
	"io/fs"
	"maps"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/selfmanage"
)

// This file has the plans of the keeper's conditions.

// Installation has the settings that the commands of a plan name.
type Installation struct {
	// ConfigFile and DataDir are absolute. ConfigFile is empty if the server takes flags.
	ConfigFile, DataDir string
	// Dir is the --dir of commands, or "".
	Dir string
	// Datastore is the URL of the database without its password, or "". DatastoreName is the schema. PasswordFile is optional.
	Datastore, DatastoreName, PasswordFile string
}

// command returns a step that runs a command which takes --dir.
func (k *Keeper) command(purpose string, words ...string) remedy.Step {
	return remedy.Run(purpose, remedy.Keelson(k.o.Installation.Dir, words...)...)
}

// others returns the machines of a list without this one.
func (k *Keeper) others(all []trust.Machine) []trust.Machine {
	return slices.DeleteFunc(all, func(m trust.Machine) bool { return m.ID() == k.keyID })
}

func namesOf(all []trust.Machine) (names []string) {
	for _, m := range all {
		names = append(names, m.Name)
	}
	return names
}

// silent returns the names of those machines that could not be reached at the last attempt.
func (k *Keeper) silent(all []trust.Machine) []string {
	return namesOf(slices.DeleteFunc(k.others(all), func(m trust.Machine) bool {
		_, unreached := k.unreached.Load(m.ID())
		return !unreached
	}))
}

// mostClients limits the clients that a text or a plan names.
const mostClients = 5

// renewClient returns the steps that give one client a new certificate.
func (k *Keeper) renewClient(name string) []remedy.Step {
	client := "the client " + human.PrintableName(name)
	return []remedy.Step{
		k.command("issue a new certificate for "+client, "cert", "issue", name, "--out", "DIR"),
		remedy.Redirect(client, "the new files in DIR").Noting("a client may need a restart to use them"),
	}
}

// renewClients returns those steps for each client whose certificate is in use and chosen.
func (k *Keeper) renewClients(r *trust.Record, chosen func(trust.Client) bool) (steps []remedy.Step) {
	names, now := map[string]bool{}, k.system.Now()
	for _, c := range r.Clients {
		if chosen(c) && c.Name != "" && !c.Revoked && now.Before(c.Expires) && (c.CA == r.NewestCA() || !r.Succeeded(c)) {
			names[c.Name] = true
		}
	}
	for _, u := range k.uses(r) {
		if chosen(u.Client) && u.Open > 0 {
			names[u.Name] = true
		}
	}
	if len(names) > mostClients {
		return []remedy.Step{
			k.command("issue a new certificate for each client", "cert", "issue", "NAME", "--out", "DIR").Noting("keelson cert list shows their names"),
			remedy.Redirect("each client", "its new files"),
		}
	}
	for _, name := range slices.Sorted(maps.Keys(names)) {
		steps = append(steps, k.renewClient(name)...)
	}
	return steps
}

func (k *Keeper) retireOldCA() remedy.Step {
	return k.command("stop trusting the old CA", "cert", "rotate-ca", "--finish")
}

func (k *Keeper) finishRotation(r *trust.Record) remedy.Plan {
	old := func(c trust.Client) bool { return c.CA != r.NewestCA() }
	return remedy.Do(append(k.renewClients(r, old), k.retireOldCA())...)
}

// replaceCA returns the steps of a whole rotation.
func (k *Keeper) replaceCA(r *trust.Record) []remedy.Step {
	steps := []remedy.Step{k.command("create a new CA", "cert", "rotate-ca")}
	if r.Stranded() { // the record has dropped the clients of its retired CAs
		return append(steps, k.command("issue a new certificate for each client", "cert", "issue", "NAME", "--out", "DIR"), remedy.Redirect("each client", "its new files"))
	}
	return append(append(steps, k.renewClients(r, func(trust.Client) bool { return true })...), k.retireOldCA())
}

// liftObjection is for a CA whose limits make a certificate useless.
func (k *Keeper) liftObjection(r *trust.Record, o *objection) remedy.Plan {
	var plan remedy.Plan
	switch {
	case r.Rotating() && o.address:
		plan = k.finishRotation(r)
	case o.rotatable || !o.address:
		plan = remedy.Do(k.replaceCA(r)...)
	}
	if o.address {
		plan = plan.OrIf("the clients can use an address that the CA allows", remedy.Set("advertise-client-urls", "URLS"), remedy.Restart())
	}
	return plan
}

func (k *Keeper) finishEviction(r *trust.Record) remedy.Plan {
	down := k.silent(r.Staying())
	if log := k.log.Load(); len(down) == 0 && (log == nil || !(*log).HasLeader()) { // the removal may need the vote of the leaving member
		down = k.silent(r.Leaving())
	}
	if len(down) == 0 {
		return remedy.Do(remedy.Wait("the leader has removed " + remedy.List(namesOf(r.Leaving()))))
	}
	return remedy.Do(remedy.Start().On(down...).Noting("the eviction needs a quorum, and then finishes automatically"))
}

func (k *Keeper) renewOrRevoke(names []string) remedy.Plan {
	var renew, revoke []remedy.Step
	for _, name := range names {
		renew = append(renew, k.renewClient(name)...)
		revoke = append(revoke, k.command("revoke the certificates of "+human.PrintableName(name), "cert", "revoke", name))
	}
	if len(names) > 1 {
		return remedy.Do(renew...).OrIf("these clients are gone for good", revoke...)
	}
	return remedy.Do(renew...).OrIf("that client is gone for good", revoke...)
}

// PlanForUser returns the plan for a client that has no user. It returns nil unless the client has a certificate from keelson cert issue.
func (k *Keeper) PlanForUser(name string) remedy.Plan {
	issued := func(c trust.Client) bool { return c.Name == name && !c.Revoked }
	if !slices.ContainsFunc(slices.Collect(maps.Values(k.known.Load().Clients)), issued) {
		return nil
	}
	etcdctl := func(purpose string, words ...string) remedy.Step {
		in := func(file string) string { return filepath.Join(k.o.Dir, file) }
		asRoot := []string{"--endpoints=ENDPOINT", "--cacert=" + in(config.PKICAFile), "--cert=" + in(config.PKIAdminFile), "--key=" + in(config.PKIKeyFile)}
		return remedy.Run(purpose, slices.Concat([]string{"etcdctl"}, words, asRoot)...)
	}
	return remedy.Do(
		etcdctl("add the user", "user", "add", name, "--no-password").Noting("ENDPOINT is a client URL of the store"),
		etcdctl("give it a role", "user", "grant-role", name, "ROLE").Noting("ROLE has the permissions that the client needs. The role root has all"),
	).OrIf("that client must stay out", k.command("revoke its certificates", "cert", "revoke", name))
}

// setAside returns the steps after which init or join can set this machine up.
func (k *Keeper) setAside() (steps []remedy.Step) {
	in := k.o.Installation
	for _, path := range []string{in.ConfigFile, k.o.Dir, in.DataDir} {
		if path != "" && exists(path) {
			steps = append(steps, remedy.MoveAway(path))
		}
	}
	return steps
}

// setUp returns a step that runs init or join with this machine's name and address.
func (k *Keeper) setUp(purpose string, words ...string) remedy.Step {
	words = append(words, "--name", k.o.Self.Name)
	if u, err := url.Parse(k.o.Self.ClientURL); err == nil {
		words = append(words, "--address", u.Host)
	}
	return k.command(purpose, words...)
}

// initAgain returns a step that runs init with this machine's backup.
func (k *Keeper) initAgain(note string, flags ...string) remedy.Step {
	if file := k.o.Installation.PasswordFile; file != "" {
		flags = append(flags, "--datastore-password-file", file)
	}
	if k.o.Backup != nil {
		flags = append(flags, "--backup-to", k.o.Backup.String())
	}
	return k.setUp("set the server up again", append([]string{"init"}, flags...)...).
		Noting(note + ". The old keelson.yaml has any further flags, such as those for a bucket or for encryption")
}

// otherMembers returns the other machines that have the data. A spare has none. A server without a store goes by the order of the list.
func (k *Keeper) otherMembers(r *trust.Record) []trust.Machine {
	all := r.Staying()
	if log := k.log.Load(); log != nil {
		_, members := (*log).Latest()
		return k.others(slices.DeleteFunc(all, func(m trust.Machine) bool { return !slices.Contains(members, m.Name) }))
	}
	return k.others(all[:min(len(all), selfmanage.SizeFor(len(all), k.o.Witness))])
}

// setUpAgain returns the steps that give this machine new keys, and keep the store's data.
func (k *Keeper) setUpAgain(r *trust.Record) []remedy.Step {
	in, members := k.o.Installation, k.otherMembers(r)
	steps := append([]remedy.Step{remedy.Stop()}, k.setAside()...)
	switch {
	case in.Datastore != "":
		return append(steps, k.initAgain("CA_FILE is a copy of the store's newest "+config.PKISignerFile+", which each of its servers has",
			"--datastore", in.Datastore, "--datastore-name", in.DatastoreName, "--ca", "CA_FILE"))
	case len(members) == 0 && !exists(filepath.Join(k.o.Dir, config.PKISignerFile)):
		return append(steps, k.initAgain("CA_FILE is your copy of "+config.PKISignerFile+". Without --ca, each client needs a new certificate. "+
			"OLD_DATA_DIR is the data directory that was moved away", "--ca", "CA_FILE", "--from", "OLD_DATA_DIR"))
	case len(members) == 0:
		return append(steps, k.initAgain("OLD_PKI_DIR and OLD_DATA_DIR are the directories that were moved away", "--ca", "OLD_PKI_DIR", "--from", "OLD_DATA_DIR"))
	}
	return k.joinAgain(members[0].Name)
}

// joinAgain is setUpAgain for a machine whose data the given member has too.
func (k *Keeper) joinAgain(member string) []remedy.Step {
	invite := remedy.Run("get a token", "keelson", "member", "invite").On(member)
	return slices.Concat([]remedy.Step{invite, remedy.Stop()}, k.setAside(), []remedy.Step{k.setUp("join again", "join", "TOKEN")})
}

// Reenroll returns the way back for a machine that was evicted.
func (k *Keeper) Reenroll() remedy.Plan {
	return remedy.If("this machine is to serve again", k.setUpAgain(k.known.Load())...)
}

// CheckStart returns the error with which a stopped server would fail to open its directory, and the ways out. It changes nothing.
func CheckStart(o KeeperOptions) (remedy.Plan, error) {
	_, failure := Open(o.Dir, o.Machine)
	if failure == nil {
		return nil, nil
	}
	k, file := &Keeper{identity: new(identity), o: o}, filepath.Join(o.Dir, config.PKIRecordFile)
	text, _ := os.ReadFile(file) // a missing record is as good as a damaged one
	if r, err := trust.Decode(string(text) + "\n"); err == nil {
		if own, listed := r.Named(o.Self.Name); listed {
			k.keyID = own.ID()
			k.known.Store(r)
			return k.recoverKeys(failure), failure
		}
	}
	// Only the record knows whether there are other machines. A member that began alone from its data would split the cluster.
	if errors.Is(failure, fs.ErrPermission) {
		return remedy.Do(remedy.Permit(o.Dir, failure)), failure
	}
	plan := remedy.If("you have a copy of the whole directory", remedy.PutBack(o.Dir))
	if _, err := readIdentity(o.Dir, o.Machine); err == nil {
		plan = remedy.If("another machine or a copy has that file", remedy.PutBack(file))
	}
	if o.Installation.Datastore != "" {
		return plan.OrIf("it is lost", k.setUpAgain(new(trust.Record))...), failure
	}
	return plan.OrIf("it is lost, and the cluster has other machines", k.joinAgain("another machine of the cluster")...).
		OrIf("it is lost, and this is the only machine", k.setUpAgain(new(trust.Record))...), failure
}

// recoverKeys is for an error of readIdentity.
func (k *Keeper) recoverKeys(err error) remedy.Plan {
	path := k.o.Dir
	if failed, ok := errors.AsType[*fs.PathError](err); ok {
		path = failed.Path
	} else if damaged, ok := errors.AsType[*damagedKey](err); ok {
		path = damaged.path
	}
	if errors.Is(err, fs.ErrPermission) {
		return remedy.Do(remedy.Permit(k.o.Dir, err))
	}
	if !exists(filepath.Join(k.o.Dir, config.PKIRecordFile)) {
		return remedy.If("you have a copy of the whole directory", remedy.PutBack(k.o.Dir)).OrIf("it is lost", k.setUpAgain(k.known.Load())...)
	}
	return remedy.Do(remedy.PutBack(path)).OrIf("that file is lost", k.setUpAgain(k.known.Load())...)
}

// obtainCA is for a machine that lacks the key of the newest CA.
func (k *Keeper) obtainCA(r *trust.Record) remedy.Plan {
	down := k.silent(r.Staying())
	if k.o.Self.PeerURL == "" { // servers on Postgres do not call each other. One that ran would have passed the key on
		down = namesOf(k.others(r.Staying()))
	}
	if len(down) == 0 {
		return remedy.Do(remedy.Wait("another machine has passed the key on"))
	}
	return remedy.Do(remedy.Start().On(down...).Noting("a machine that has the key then passes it on"))
}

// makeWritable is for an error of a write to the directory.
func (k *Keeper) makeWritable(err error) remedy.Plan {
	step := remedy.RepairDisk(k.o.Dir)
	switch failed, _ := errors.AsType[*fs.PathError](err); {
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		step = remedy.FreeSpace(k.o.Dir)
	case errors.Is(err, fs.ErrPermission):
		step = remedy.Permit(k.o.Dir, err)
	case failed != nil && failed.Path != k.o.Dir && isDirectory(failed.Path):
		step = remedy.MoveAway(failed.Path)
	}
	return remedy.Do(step.Noting("the server retries automatically"))
}

func isDirectory(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// leaveForeignRecord is for a directory that belongs to another cluster than the log.
func (k *Keeper) leaveForeignRecord() remedy.Plan {
	putBack := []remedy.Step{remedy.Stop(), remedy.PutBack(k.o.Dir).Noting("that is the directory with which this store has run before"), remedy.Start()}
	if k.o.Installation.Datastore == "" {
		return remedy.Do(putBack...)
	}
	return remedy.Do(k.setUpAgain(k.known.Load())...).OrIf("this machine's earlier directory still exists", putBack...)
}

// recoverCA is for a record that has missed a rotation.
func (k *Keeper) recoverCA(r *trust.Record) (plan remedy.Plan) {
	others := namesOf(k.others(r.Staying()))
	if len(others) > 0 {
		plan = k.obtainCA(r)
		plan[0].If = "another machine still has the newer CA"
	}
	if k.o.Backup != nil {
		flags, note := []string{"--ca", "CA_FILE"}, "CA_FILE is that copy. The server then restores its backup"
		if in := k.o.Installation; in.Datastore != "" {
			flags = append(flags, "--datastore", in.Datastore, "--datastore-name", "NEW_SCHEMA")
		}
		if len(others) > 0 {
			note += ", and the other machines must be added again"
		}
		steps := slices.Concat([]remedy.Step{remedy.Stop().On(namesOf(r.Staying())...)}, k.setAside(), []remedy.Step{k.initAgain(note, flags...)})
		plan = plan.OrIf("you have a copy of the newer CA's "+config.PKISignerFile, steps...).Losing("any writes that the backup lacks")
	}
	return plan.OrIf("the newer CA is lost", k.replaceCA(r)...)
}

// settleForeignExcerpt is for a file in the backup that says more than the record.
func settleForeignExcerpt(file string) remedy.Plan {
	return remedy.If("a copy of this cluster uses the same destination",
		remedy.StopOther("that copy"), remedy.MoveAway(file).Noting("the server notices that within five minutes"),
	).OrIf("no such copy exists", remedy.Restart().Noting("the server then applies the file, which cannot be undone"))
}
