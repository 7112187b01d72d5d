package health

import (
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"strings"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/server/remedy"
)

// This file has the plans that more than one condition, or more than one package, needs.

// Setup is what a server knows about itself beyond its overview. The zero value is for a client that judges etcd.
type Setup struct {
	// Dirs are the server's directories, of which the first is its data directory.
	Dirs []string
	// Self is the server's ID among the Members.
	Self    uint64
	Members []*pb.Member
	// Rejoins is set if a member that starts without data joins the cluster again by itself.
	Rejoins bool
	// Halted is set if the server takes no further part in Raft.
	Halted bool
	// Restorer is optional.
	Restorer Restorer
}

// Restorer returns the steps that replace the store, for one kind of server. restore.Remedies implements it.
type Restorer interface {
	From(source string) []remedy.Step
	Earlier() []remedy.Step
}

// Rebuild returns the steps that give a member of a cluster a fresh copy of the others' data. The member must not be the only one.
func (s Setup) Rebuild(member *pb.Member) []remedy.Step {
	name, dirs := ServerName(member.Name, member.ID), s.Dirs
	if member.ID != s.Self {
		dirs = []string{remedy.DataDirectory}
	}
	discard := []remedy.Step{remedy.Stop().On(name)}
	for _, dir := range dirs {
		discard = append(discard, remedy.MoveAway(dir).On(name))
	}
	if member.ID != s.Self && len(s.Dirs) > 1 {
		discard = append(discard, remedy.MoveAway("the --wal-dir").On(name))
	}
	if s.Rejoins {
		return append(discard, remedy.StartEmpty().On(name).Noting("it copies the data from the other members"))
	}
	var helper string // a member that stays up
	var all []string
	for _, m := range s.Members {
		if helper == "" && m.ID != member.ID && !m.IsLearner {
			helper = ServerName(m.Name, m.ID)
		}
		for _, url := range m.PeerURLs {
			all = append(all, m.Name+"="+url)
		}
	}
	change := func(purpose string, words ...string) remedy.Step {
		return remedy.Run(purpose, slices.Concat([]string{"keelson", "member"}, words, []string{"--local"})...).On(helper)
	}
	remove := change("remove "+name, "remove", fmt.Sprintf("%x", member.ID), "--id")
	switch {
	case len(s.Members) > 2 || member.IsLearner:
		discard = append(discard, remove)
	case s.Halted: // a removal would need this member's vote. The other voter has every acknowledged write
		discard = append(discard, remedy.Once(helper, remedy.Restart(), remedy.Set("force-new-cluster", "true"))...)
	default: // the removal needs this member's vote
		discard = slices.Insert(discard, 0, remove)
	}
	return slices.Concat(discard, []remedy.Step{
		change("add "+name+" again", "add", name, "--peer-urls="+strings.Join(member.PeerURLs, ","), "--learner"),
		remedy.Set("initial-cluster", strings.Join(all, ",")).On(name),
		remedy.Set("initial-cluster-state", "existing").On(name),
		remedy.StartEmpty().On(name),
		change("let "+name+" vote", "promote", name).Noting("that command fails until " + name + " has caught up"),
	})
}

// Reclaim returns a way that ends with keelson reclaim, after the given steps.
func Reclaim(clause string, first ...remedy.Step) remedy.Plan {
	if len(first) > 0 && first[len(first)-1].Action == remedy.ActionRestart {
		first = append(first, remedy.Wait("the store serves reads again"))
	}
	return remedy.If(clause, append(first, reclaim)...).Losing(oldVersions)
}

var reclaim = remedy.Call("free the space of old versions", "keelson", "reclaim")

const oldVersions = "the old versions of keys, but no current value"

// Relax is the second way for a slow disk under a single server.
func Relax() remedy.Plan {
	return remedy.If("the client is Kubernetes",
		remedy.Set("sync", "relaxed"), remedy.Restart().Noting("Kubernetes then tolerates a slow disk, as docs/set-up/sd-card.md explains"),
	).Losing("the latest events and heartbeats whenever the machine crashes")
}

// NoRestart is the note for a step that changes a TLS file.
const NoRestart = "that needs no restart"

// Renewal returns the plan for certificates that expire, or are not valid at this time. The map has the path of each.
func Renewal(now time.Time, paths map[*x509.Certificate]string) remedy.Plan {
	var steps []remedy.Step
	early := false
	for cert := range paths {
		early = early || now.Before(cert.NotBefore)
	}
	for _, path := range slices.Compact(slices.Sorted(maps.Values(paths))) {
		steps = append(steps, remedy.Renew(path, ""))
	}
	steps[len(steps)-1].Note = NoRestart
	if early {
		return remedy.If("this machine's clock is behind", remedy.SetClock()).OrIf("the clock is right", steps...)
	}
	return remedy.Do(steps...)
}

// RepairFiles returns a step for each file that an error is about. That is the path of an fs.PathError, or else each of the given
// paths that the error names. It returns nothing if the error names none.
func RepairFiles(err error, paths ...string) (steps []remedy.Step) {
	paths = slices.Compact(slices.Sorted(slices.Values(paths)))
	failed, isOfPath := errors.AsType[*fs.PathError](err)
	repair := remedy.Correct
	switch {
	case errors.Is(err, fs.ErrNotExist):
		repair = remedy.PutBack
	case errors.Is(err, fs.ErrPermission) && isOfPath:
		return permitAll(failed, paths)
	case errors.Is(err, fs.ErrPermission):
		repair = func(path string) remedy.Step { return remedy.PermitFile(remedy.ToRead, path) }
	}
	if isOfPath {
		return []remedy.Step{repair(failed.Path)}
	}
	words := strings.FieldsFunc(err.Error(), func(r rune) bool { return strings.ContainsRune(` :,;="'()`, r) })
	for _, path := range paths {
		if slices.Contains(words, path) || strings.ContainsAny(path, " :,=") && strings.Contains(err.Error(), path) {
			steps = append(steps, repair(path))
		}
	}
	return steps
}

// permitAll also covers the other paths that this process may not read. An error names only the first.
func permitAll(failed *fs.PathError, paths []string) []remedy.Step {
	const mayRead = 4 // R_OK
	access := remedy.ToRead
	if failed.Op == "write" {
		access = remedy.ToWrite
	}
	steps := []remedy.Step{remedy.PermitFile(access, failed.Path)}
	for _, path := range paths {
		if path != failed.Path && errors.Is(syscall.Access(path, mayRead), fs.ErrPermission) {
			steps = append(steps, remedy.PermitFile(remedy.ToRead, path))
		}
	}
	return steps
}

const usesOldFiles = "until then the server uses the files that it read before, but only as long as it runs"

// RepairTLS returns the plan for an error about some of a server's TLS files. It leaves out the files that are known to be in use.
func RepairTLS(err error, paths ...string) remedy.Plan {
	change, isOfChange := errors.AsType[*pemfile.ChangeError](err)
	if isOfChange {
		paths = change.Unused
	}
	steps := RepairFiles(err, paths...)
	if len(steps) == 0 && isOfChange {
		steps = each(remedy.PutBack, change.Unused)
	}
	if len(steps) == 0 {
		steps = []remedy.Step{remedy.Correct("the TLS files")}
	}
	steps[len(steps)-1].Note = usesOldFiles
	return remedy.Do(steps...)
}

// RepairRenewal returns the plan for TLS files that would load, but that the other side would probably reject.
func RepairRenewal(change *pemfile.ChangeError) remedy.Plan {
	back := each(remedy.PutBack, change.Unused)
	back[len(back)-1].Note = usesOldFiles
	plan := remedy.Do(back...)
	if slices.Contains(change.Unused, change.CertFile) && !slices.Contains(change.Unused, change.CAFile) {
		renew := remedy.Renew(change.CertFile, "a certificate without that fault, from the same CA as the one in use").Noting(usesOldFiles)
		plan = remedy.Do(renew).OrIf("you have a copy from before the change", each(remedy.PutBack, change.Unused)...)
	}
	return plan.OrIf("the change is intended, and all clients and members accept the new files",
		remedy.Restart().Noting("any that do not accept them can then no longer connect"))
}

func each(step func(path string) remedy.Step, paths []string) (steps []remedy.Step) {
	for _, path := range paths {
		steps = append(steps, step(path))
	}
	return steps
}
