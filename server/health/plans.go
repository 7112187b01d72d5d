package health

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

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
	return append(steps, remedy.Start().On(name))
}

// Reclaim returns a way that ends with keelson reclaim, after the given steps.
func Reclaim(clause string, first ...remedy.Step) remedy.Plan {
	return remedy.If(clause, append(slices.Clip(first), reclaim)...).Losing(oldVersions)
}

var reclaim = remedy.Call("free the space of old versions", "keelson", "reclaim")

const oldVersions = "the old versions of keys, but no current value"
