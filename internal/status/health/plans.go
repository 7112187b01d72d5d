package health

import (
	"crypto/x509"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/status/remedy"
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
