package health

import (
	"crypto/x509"
	"errors"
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
	// Restorer is optional.
	Restorer Restorer
	// Largest is nil unless the server has just added up its keys.
	Largest *Part
	// WhyNoLeader returns what the server has seen, and the plan for no_leader. Either may be empty. Optional.
	WhyNoLeader func() (seen string, _ remedy.Plan)
	// RepairBackup returns the plan for a backup that fails or is late. Optional.
	RepairBackup func() remedy.Plan
}

// Part is the key or prefix that takes the most space.
type Part struct {
	Name  string
	IsKey bool
	// Old is set if Bytes counts old versions. Otherwise it counts current keys.
	Old   bool
	Bytes int64
}

// Restorer returns the steps that replace the store, for one kind of server. restore.Remedies implements it.
type Restorer interface {
	From(source string) []remedy.Step
	Earlier() []remedy.Step
}

// Rebuild returns the steps that give a member a fresh copy of the others' data. The member may have the only good copy, so the way
// needs an If. Rebuild returns nil for a cluster whose members are changed by hand: the manual has that procedure.
func (s Setup) Rebuild(member *pb.Member) []remedy.Step {
	if !s.Rejoins {
		return nil
	}
	name, dirs := ServerName(member.Name, member.ID), s.Dirs
	if member.ID != s.Self {
		dirs = []string{remedy.DataDirectory}
		if len(s.Dirs) > 1 {
			dirs = append(dirs, "the --wal-dir")
		}
	}
	steps := []remedy.Step{remedy.Stop().On(name)}
	for _, dir := range dirs {
		steps = append(steps, remedy.MoveAway(dir).On(name))
	}
	return append(steps, remedy.StartEmpty().On(name))
}

// Reclaim returns a way that ends with keelson reclaim, after the given steps.
func Reclaim(clause string, first ...remedy.Step) remedy.Plan {
	return remedy.If(clause, append(slices.Clip(first), reclaim)...).Losing(oldVersions)
}

var reclaim = remedy.Call("free the space of old versions", "keelson", "reclaim")

const oldVersions = "the old versions of keys, but no current value"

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
