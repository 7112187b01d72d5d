package selfcheck

import (
	"context"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/cluster/picture"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/server/usage"
)

// This file has the server's part of the picture of its cluster.

const (
	// lookTime limits a look at the other machines. It runs beside the proofs.
	lookTime = 3 * time.Second
	// spareAnswerTime leaves a part of lookTime for the call.
	spareAnswerTime = lookTime / 2
	// callTime is longer than the time between two calls of a machine that has no leader.
	callTime = 2500 * time.Millisecond
)

// An Observer describes its server to the other machines, from the beginning of the start.
type Observer struct {
	// Flags are the options before the start has changed any.
	Flags      *config.Options
	Conditions *condition.List
	Waiting    *front.Waiting
	// Serving has the store while it runs.
	Serving atomic.Pointer[store.Store]
}

// A view looks at the other machines of a store.
type view struct {
	*Observer
	store  *store.Store
	keeper *pki.Keeper // nil without --pki-dir
	away   absences
}

// AddView adds the other machines to a store's evidence. The keeper may be nil.
func (p *Observer) AddView(to *store.Offer, s *store.Store, keeper *pki.Keeper) {
	v := &view{Observer: p, store: s, keeper: keeper}
	to.Check(v.checkOthers)
	to.Overview = func(o *usage.Options) { o.View = v.look }
}

// ownDescription describes the server. Any goroutine may call it, at any time.
func (p *Observer) ownDescription() *picture.Self {
	o := p.Flags
	s := &picture.Self{Now: o.Machine.Now(), Addresses: picture.OwnAddresses(o.Machine), Site: p.Conditions.Site()}
	s.Settings = &picture.Settings{
		MaxRequestBytes: o.MaxRequestBytes, MaxTxnOps: o.MaxTxnOps, Founds: o.Peers != "", RestoreIfEmpty: o.RestoreIfEmpty,
	}
	if o.HasFiles() {
		s.Settings.ElectionTimeout = o.Election()
		s.Settings.Heartbeat = o.Heartbeat()
	}
	for _, u := range o.ListenPeerURLs {
		if port := u.Port(); port != "" && port != "0" {
			s.PeerPorts = append(s.PeerPorts, port)
		}
	}
	if o.PKIDir != "" {
		if chain := front.ReadCertificates(filepath.Join(o.PKIDir, config.PKIServerFile)); len(chain) > 0 {
			s.CertificateEnds = chain[0].NotAfter
		}
	}
	if serving := p.Serving.Load(); serving == nil {
		s.Waits, _ = p.Waiting.LastReason()
		s.Spare = p.Waiting.IsSpare()
	} else if o.UsesDatabase() && serving.Group.HasLeader() {
		address, _ := datastore.Address(o.Datastore) // the server has connected with it
		s.Database = address + " (schema " + o.DatastoreName + ")"
	}
	return s
}

// Describe answers another machine, or a command that has a machine's key.
func (p *Observer) Describe(ctx context.Context, q pki.Question) pki.Description {
	if q.Newcomer != nil {
		return pki.Description{View: picture.View{Observer: p.Flags.Name, Others: []picture.Observation{picture.LookAt(ctx, p.Flags.Machine, *q.Newcomer)}}.Encode()}
	}
	self := p.ownDescription()
	if self.Spare {
		self.NoBackup = p.AskSpare(ctx, condition.Question{Effort: condition.Full, Within: spareAnswerTime})
		self.Room = p.spareRoom()
	}
	self.Conditions = p.Conditions.All()
	d := pki.Description{View: picture.View{Observer: p.Flags.Name, Self: self}.Encode()}
	if serving := p.Serving.Load(); q.ProveMS > 0 && serving != nil && wait.Closed(serving.Ready()) {
		if o, err := serving.Overview(ctx, q.ProveMS); err == nil {
			d.Overview, _ = proto.Marshal(o) // the caller then has only the view
		}
	}
	return d
}

// look looks at the other machines. The store calls it for an overview with the promises.
func (p *view) look(ctx context.Context) []byte {
	ctx, cancel := context.WithTimeout(ctx, lookTime)
	defer cancel()
	var others []picture.Observation
	if p.keeper != nil {
		others = p.lookAtRecorded(ctx)
	} else if c, ok := p.store.Group.(*cluster.Cluster); ok {
		others = p.lookAtMembers(ctx, c)
	}
	connected := p.connected()
	p.away.update(p.Flags.Machine.Now(), connected)
	for i, s := range others {
		others[i].Connected, others[i].AwaySince = connected[s.Name], p.away.since(s.Name)
		others[i].TooOld = p.refusesAsTooOld(s.Name)
	}
	return picture.View{Observer: p.Flags.Name, Self: p.ownDescription(), Others: others}.Encode()
}

func (p *view) refusesAsTooOld(name string) bool {
	c, ok := p.store.Group.(*cluster.Cluster)
	return ok && slices.ContainsFunc(c.Members(), func(m *pb.Member) bool { return m.Name == name && c.TooOld(m.ID) })
}

func (p *view) lookAtRecorded(ctx context.Context) (all []picture.Observation) {
	began, machines := time.Now(), p.keeper.Others()
	for i, r := range picture.LookAtRecorded(ctx, p.Flags.Machine, p.keeper, machines, pki.Question{}) {
		if !r.Runs { // a firewall that keeps this server out may still let the other machine call
			r.CallsFrom, r.Runs = p.awaitCall(ctx, machines[i], began)
		} else if last := p.keeper.LastCall(machines[i]); time.Since(last.At) < callTime {
			r.CallsFrom = last.From
		}
		all = append(all, r.Observation)
	}
	return all
}

// awaitCall reports whether a machine has called since a look began. It waits for the next call of one that called just before.
func (p *view) awaitCall(ctx context.Context, m trust.Machine, began time.Time) (from string, called bool) {
	const poll = 100 * time.Millisecond
	for {
		last := p.keeper.LastCall(m)
		if last.At.After(began) {
			return last.From, true
		}
		if time.Since(last.At) > callTime || !wait.Sleep(ctx, poll) {
			return "", false
		}
	}
}

// lookAtMembers is for a cluster without a record. It dials only the members that are missing, and asks the spares of --peers.
func (p *view) lookAtMembers(ctx context.Context, c *cluster.Cluster) []picture.Observation {
	contacts, dialing := c.Contacts()
	contacts = slices.CompactFunc(contacts, func(a, b cluster.Contact) bool { return a.ID == b.ID })
	all := make([]picture.Observation, len(contacts))
	var looking sync.WaitGroup
	for i, to := range contacts {
		if all[i].Name = to.Name; c.ActiveSince(to.ID).IsZero() {
			looking.Go(func() { all[i].Peer = picture.LookAtPort(ctx, p.Flags.Machine, to.URL) })
		}
	}
	var spares []picture.Observation
	if peers, wanted := c.ListedPeers(), c.WantedMembers(); wanted > 0 && len(peers) > wanted {
		for _, a := range cluster.Survey(ctx, dialing, peers[wanted:]) {
			if a.State.GetPhase() == peerspb.State_EMPTY {
				spares = append(spares, picture.Observation{Name: a.Name, Runs: true, Self: &picture.Self{Spare: true, Waits: "it is a spare"}})
			}
		}
	}
	looking.Wait()
	return append(all, spares...)
}

// connected says for each other server of the store whether this one works with it now.
func (p *view) connected() map[string]bool {
	all := map[string]bool{}
	raft, replicated := p.store.Group.(store.Replicated)
	if p.keeper != nil && !replicated { // a server on a shared database is listed only while it runs
		for _, m := range p.keeper.Others() {
			all[m.Name] = false
		}
	}
	for _, m := range p.store.Group.Members() {
		if m.ID != p.store.MemberID() {
			all[health.ServerName(m.Name, m.ID)] = !replicated || !raft.ActiveSince(m.ID).IsZero()
		}
	}
	return all
}

// checkOthers is a condition.Check. It notes when a server goes missing. On a shared database it also reports those that the record has,
// because the store knows only the servers that run.
func (p *view) checkOthers(context.Context) []condition.Condition {
	connected := p.connected()
	missing := p.away.update(p.Flags.Machine.Now(), connected)
	if _, replicated := p.store.Group.(store.Replicated); replicated || len(missing) == 0 || !p.store.Group.HasLeader() {
		return nil
	}
	plan := remedy.Do(remedy.Start().On(missing...))
	for _, name := range missing {
		plan = plan.OrIf(name+" is gone for good", remedy.Run("remove it from the cluster", remedy.Keelson(SetUpDir(p.Flags), "member", "evict", name)...))
	}
	return []condition.Condition{{Name: condition.MemberAway, Text: "the database has no connection from " + remedy.List(missing), Plan: plan}}
}

// absences knows since when each other server has been missing. It is safe for concurrent use.
type absences struct {
	mu    sync.Mutex
	began map[string]time.Time
}

// update returns the sorted names of the missing servers.
func (a *absences) update(now time.Time, connected map[string]bool) (missing []string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	began := map[string]time.Time{}
	for name, there := range connected {
		if there {
			continue
		}
		missing = append(missing, name)
		if began[name] = a.began[name]; began[name].IsZero() {
			began[name] = now
		}
	}
	a.began = began
	slices.Sort(missing)
	return missing
}

func (a *absences) since(name string) time.Time {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.began[name]
}

// AskSpare brings the conditions up to date. It returns nil unless the server has found no backup.
func (p *Observer) AskSpare(ctx context.Context, q condition.Question) *picture.NoBackup {
	bounded, cancel := context.WithTimeout(ctx, q.Within)
	defer cancel()
	var checks sync.WaitGroup
	defer checks.Wait()
	checks.Go(func() { p.Conditions.Refresh(bounded) })
	if p.Conditions.Ask(ctx, q)[condition.Restore].State != condition.NotSetUp {
		return nil
	}
	if place := p.Flags.BackupDestination(); place.IsSet() {
		return &picture.NoBackup{Place: place.Absolute().String()}
	}
	return new(picture.NoBackup)
}

// spareRoom measures the disk for the data. Only the picture knows how large the store is.
func (p *Observer) spareRoom() *picture.Room {
	if p.Flags.Machine.Network != nil { // the simulator's disks are not the machine's
		return nil
	}
	dir := config.AbsoluteIfSet(p.Flags.DataDir)
	space := disk.SpaceOf(disk.NearestExisting(dir))
	return &picture.Room{Dir: dir, Free: space.Free, Total: space.Total}
}
