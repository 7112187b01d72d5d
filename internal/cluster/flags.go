package cluster

import (
	"cmp"
	"fmt"
	"path/filepath"
	"slices"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/server/settings"
	"github.com/keelson-io/keelson/server/start"
)

// Flags has the flags that a member reads. config.Options explains each field that has no comment here.
type Flags struct {
	Machine machine.Machine
	datadir.Dirs
	config.Founding
	settings.Store
	Gates config.Gates

	// HasPeerCA is set with --peer-trusted-ca-file.
	HasPeerCA bool
	// HasPeerPort is start.Settings.HasPeerPort.
	HasPeerPort bool

	// peers turns on the rules of package selfmanage. Read it through the method Peers.
	peers       selfmanage.Peers
	InitialSize uint
	// MachineList is set with --pki-dir. It returns the present list of machines.
	MachineList func() selfmanage.MachineList
	hasWitness  bool
	// Installation completes the commands in plans.
	Installation selfmanage.Installation
}

// FlagsOf picks a member's flags from those of the server.
func FlagsOf(o *config.Options) Flags {
	peers, _ := selfmanage.ParsePeers(o.Peers) // none without the flag
	others, _ := o.Others()                    // the caller has checked them
	hasOwnURL := len(o.ListenPeerURLs) > 0 && o.AdvertisePeerURLs.String() != config.Default().AdvertisePeerURLs.String()
	return Flags{
		Machine:     o.Machine,
		Dirs:        datastore.Dirs(o),
		Founding:    o.Founding,
		Store:       o.Store,
		Gates:       o.FeatureGates,
		HasPeerCA:   o.PeerTLS.TrustedCAFile != "",
		HasPeerPort: o.Datastore == "" && o.Peers == "" && (len(others) > 0 || hasOwnURL),
		peers:       peers,
		hasWitness:  o.Witness != "",
		InitialSize: o.InitialSize,
	}
}

// Peers returns --peers, or the list of machines. That list may change between two calls, but never becomes empty.
func (f *Flags) Peers() selfmanage.Peers {
	if f.MachineList != nil && len(f.peers) > 0 {
		return f.MachineList().Peers
	}
	return f.peers
}

// listedURL returns the URL that Peers has for a name, or "".
func (f *Flags) listedURL(name string) string {
	all := f.Peers()
	if rank := all.Rank(name); rank >= 0 {
		return all[rank].URL
	}
	return ""
}

func (f *Flags) initialSize() int {
	if f.MachineList != nil {
		return selfmanage.SizeFor(f.MachineList().Staying, f.hasWitness)
	}
	return cmp.Or(int(f.InitialSize), len(f.peers))
}

// ownURLs returns this server's peer URLs by the flags.
func (f *Flags) ownURLs() []string {
	if url := f.listedURL(f.Name); url != "" {
		return []string{url}
	}
	return f.AdvertisePeerURLs.Strings()
}

// otherURLs returns the peer URLs of the other members, as far as the flags have them.
func (f *Flags) otherURLs() (urls []string) {
	for _, p := range f.Peers() {
		if p.Name != f.Name {
			urls = append(urls, p.URL)
		}
	}
	founders, _ := f.Founders() // the caller has checked them
	for name, theirs := range founders {
		if name != f.Name {
			urls = append(urls, theirs.Strings()...)
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(urls)))
}

// Settings returns the flags that decide a start.
func (f *Flags) Settings(restoreIfEmpty bool) start.Settings {
	others, _ := f.Others() // the caller has checked them
	peers := f.Peers()
	s := start.Settings{
		Name: f.Name, DataDir: f.DataDir, Site: f.Site(), PeerURLs: f.ownURLs(), AdvertisedURLs: f.AdvertisePeerURLs.Strings(),
		Peers: peers, Terms: fmt.Sprintf("--peers=%v --initial-size=%d --restore-if-empty=%t", peers, f.initialSize(), restoreIfEmpty),
		Others: len(others), Existing: f.ClusterState != config.ClusterStateNew, Discovers: f.Discovers() && f.InitialCluster == "",
		Force: f.ForceNewCluster, RestoreIfEmpty: restoreIfEmpty, HasPeerPort: f.HasPeerPort,
	}
	if f.MachineList != nil {
		s.SizeForMachines, s.Evicted = f.initialSize(), f.MachineList().Evicted
	}
	return s
}

// Site describes this server, for the plans of its conditions.
func (f *Flags) Site() selfmanage.Site {
	dir, _ := filepath.Abs(f.DataDir)
	return selfmanage.Site{
		Name: f.Name, DataDir: cmp.Or(dir, f.DataDir), Installation: f.Installation,
		InKubernetes: f.Peers().InKubernetes(), Namespace: f.Peers().Namespace(),
	}
}
