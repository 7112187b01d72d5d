package top

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
)

// MinWindow and MaxWindow bound the time over which rates are averaged. A server rounds it up by less than MinWindow.
const MinWindow, MaxWindow = 30 * time.Second, 5 * time.Minute

const (
	spaceTimeout = 30 * time.Second // for adding up the index
	maxVersions  = 4                // of a hot key, to compare
	maxCompared  = 5                // hot keys whose versions are read
	fieldsKept   = 10 * time.Second // until a key's versions are read again
	maxOpened    = 12               // rows of each level whose own rows a deep report has
)

// Options configures a Collector.
type Options struct {
	// Endpoints lead to some servers of one store. The collector finds the others.
	Endpoints []string
	// Dial connects to a server and logs in. It is called from several goroutines.
	Dial func(ctx context.Context, endpoint string) (Conn, error)
	// Timeout is how long a connected server may take for a cheap answer.
	Timeout time.Duration
	// ProveFor asks for the promises. It is the time for their evidence, on top of Timeout. Optional.
	ProveFor time.Duration
	// Decode may be nil. It is called from one goroutine at a time.
	Decode Decoder
	// Flags are added to each suggested command, so that it reaches the same store.
	Flags []string
}

// Query selects what a report covers.
type Query struct {
	Prefix Name
	Window time.Duration // 0: MinWindow, or MaxWindow while an alarm is raised
	Limit  int           // rows of each list, at least 1
	Below  int           // levels of Space below the prefix's own rows

	overviewOnly bool // see Options.Overviews
	proveFor     time.Duration
	passive      bool // see usagepb.OverviewRequest
}

// Collector builds reports. It keeps its connections between them. Only one goroutine may use it at a time.
type Collector struct {
	opts   Options
	conns  sync.Map // endpoint to Conn
	source Conn     // the server that the last report took the store's figures from
	fields map[Name]comparison
}

// comparison is the result of comparing the versions of a key.
type comparison struct {
	fields []Name
	note   string
	at     time.Time
}

// NewCollector returns a collector. It does not connect yet. The caller must call Close.
func NewCollector(opts Options) *Collector { return &Collector{opts: opts} }

// Close closes the connections.
func (c *Collector) Close() {
	for _, conn := range c.conns.Range {
		conn.(Conn).Close()
	}
}

// Collect asks all servers, and returns the report. It fails if none answers.
func (c *Collector) Collect(ctx context.Context, q Query) (*Report, error) {
	answers, servers, err := c.survey(ctx, q)
	if err != nil {
		return nil, err
	}
	c.source = answers[0].conn
	r := addUp(answers, servers, q.Prefix)
	e := &evidence{Report: r, answers: answers, flags: c.opts.Flags}
	var wg sync.WaitGroup
	wg.Go(func() { r.Space, err = c.space(ctx, q) })
	wg.Go(func() { c.compareVersions(ctx, r.HotKeys[:min(len(r.HotKeys), q.Limit, maxCompared)]) })
	wg.Go(func() { e.floods = c.floods(ctx, r, answers[0]) })
	var unlisted error
	wg.Go(func() { e.quotas, unlisted = c.quotas(ctx, answers[0]) })
	wg.Wait()
	if unlisted != nil {
		r.Notes = append(r.Notes, fmt.Sprintf("The quotas of prefixes are unknown: %s.", errorText(unlisted)))
	}
	if err != nil {
		return nil, fmt.Errorf("%s: add up the space: %w", answers[0].endpoint, err)
	}
	c.weigh(ctx, e.floods, r.Space.Children)
	r.Findings = e.findings()
	r.Writes, r.HotKeys = r.Writes[:min(len(r.Writes), q.Limit)], r.HotKeys[:min(len(r.HotKeys), q.Limit)]
	r.Clients, r.Managers = r.Clients[:min(len(r.Clients), q.Limit)], r.Managers[:min(len(r.Managers), q.Limit)]
	return r, nil
}

// space returns the space below a prefix. It must follow a survey.
func (c *Collector) space(ctx context.Context, q Query) (Space, error) {
	call, cancel := context.WithTimeout(ctx, spaceTimeout)
	defer cancel()
	resp, err := usagepb.NewUsageClient(c.source).Space(call, &usagepb.SpaceRequest{Prefix: []byte(q.Prefix), Limit: int32(q.Limit)})
	if err != nil {
		return Space{}, err
	}
	s := spaceOf(q.Prefix, resp.GetTotal())
	s.More = resp.GetOtherRows()
	for i, row := range resp.GetRows() {
		child := spaceOf(Name(row.GetGroup().GetPrefix()), row.GetAmount())
		child.IsKey = row.GetGroup().GetKind() == usagepb.KeyGroup_KIND_KEY
		if q.Below > 0 && i < maxOpened && !child.IsKey && child.Prefix != q.Prefix {
			inner, err := c.space(ctx, Query{Prefix: child.Prefix, Limit: q.Limit, Below: q.Below - 1})
			if err != nil {
				return Space{}, err
			}
			// The row of a path leaves out the keys that have a longer row of their own.
			child.More, child.Children = inner.More, slices.DeleteFunc(inner.Children, func(part Space) bool {
				return slices.ContainsFunc(resp.GetRows(), func(other *usagepb.SpaceRow) bool {
					prefix := other.GetGroup().GetPrefix()
					return other.GetGroup().GetKind() != usagepb.KeyGroup_KIND_KEY && len(prefix) > len(child.Prefix) && bytes.HasPrefix([]byte(part.Prefix), prefix)
				})
			})
		}
		s.Children = append(s.Children, child)
	}
	return s, nil
}

func spaceOf(prefix Name, a *usagepb.Amount) Space {
	return Space{Prefix: prefix, PrefixBase64: prefix.binary(), Keys: a.GetKeys(), Bytes: a.GetBytes(), OldBytes: a.GetOldBytes()}
}

// compareVersions fills in the changing fields of keys.
func (c *Collector) compareVersions(ctx context.Context, keys []HotKey) {
	known := c.fields
	c.fields = map[Name]comparison{}
	for i := range keys {
		k := &keys[i]
		result := known[k.Key]
		if time.Since(result.at) > fieldsKept {
			result = comparison{at: time.Now()}
			if versions, err := c.versions(ctx, k.Key); err != nil {
				result.note = "the key cannot be read: " + errorText(err).String()
			} else {
				result.fields, result.note = changingFields(ctx, versions, c.opts.Decode)
			}
		}
		c.fields[k.Key] = result
		k.Fields, k.FieldsNote = append(k.Fields, result.fields...), result.note
	}
}

// versions reads the last values of a key as any client would, the newest first. They end at a deletion or a compaction.
func (c *Collector) versions(ctx context.Context, key Name) (values [][]byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, c.opts.Timeout)
	defer cancel()
	for revision := int64(0); len(values) < maxVersions; {
		resp, err := pb.NewKVClient(c.source).Range(ctx, &pb.RangeRequest{Key: []byte(key), Revision: revision, Serializable: true})
		if err != nil && len(values) == 0 {
			return nil, err
		}
		if len(resp.GetKvs()) == 0 {
			break
		}
		values, revision = append(values, resp.Kvs[0].Value), resp.Kvs[0].ModRevision-1
	}
	return values, nil
}

// addUp builds a report from the answers of different servers, except for its space and its findings. Every server sees every
// write, so the writes come from the first answer alone. Each server sees only its own clients, so these are added up.
func addUp(answers []*answer, servers []Server, prefix Name) *Report {
	first := answers[0]
	r := &Report{
		Time: time.UnixMilli(first.who().GetNowUnixMs()).UTC(), Prefix: prefix, Servers: servers, Restricted: first.who().GetRestricted(),
		Store: summaryOf(answers), Clients: clientsOf(answers),
		Notes: []string{}, Writes: []Writes{}, HotKeys: []HotKey{}, Managers: []Manager{},
	}
	r.addWrites(first.activity)
	for _, s := range servers {
		if s.Error != "" {
			r.Notes = append(r.Notes, fmt.Sprintf("The clients of server %s (%s) are not counted: %s.", s.Name, s.Endpoint, s.Error))
		}
	}
	for _, a := range answers {
		if text := a.overview.GetSizeError(); text != "" {
			r.Notes = append(r.Notes, fmt.Sprintf("The size at %s is unknown: %s.", Name(a.endpoint), Name(text)))
		}
	}
	if r.Restricted {
		r.Notes = append(r.Notes, "You see only the keys that you may read, and your own requests. Root sees all.")
	}
	return r
}

func summaryOf(answers []*answer) Summary {
	s := Summary{Alarms: []string{}}
	for _, a := range answers[0].overview.GetAlarms() {
		s.Alarms = append(s.Alarms, Name(a.GetType()).String())
	}
	slices.Sort(s.Alarms)
	s.Alarms = slices.Compact(s.Alarms)
	// least and most keep an extreme of the servers' figures.
	least := func(p **float64, v float64) {
		if *p == nil || v < **p {
			*p = &v
		}
	}
	most := func(p **float64, v float64) {
		if *p == nil || v > **p {
			*p = &v
		}
	}
	fullest := slices.MaxFunc(answers, func(a, b *answer) int {
		return cmp.Or(cmp.Compare(share(a.overview.GetSizeBytes(), a.overview.GetQuotaBytes()), share(b.overview.GetSizeBytes(), b.overview.GetQuotaBytes())),
			cmp.Compare(a.overview.GetSizeBytes(), b.overview.GetSizeBytes()))
	}).overview
	s.Bytes, s.BytesInUse, s.QuotaBytes = fullest.GetSizeBytes(), fullest.GetSizeInUseBytes(), fullest.GetQuotaBytes()
	// A server that has just started has measured too little, so the growth is that of the first answer.
	if g := answers[0].overview.GetGrowth(); g != nil {
		s.Growth, s.GrowthSeconds = g.GetBytesPerSecond(), seconds(g.GetMeasuredMs())
		if g.GetFullInMs() > 0 {
			s.FullInSeconds = new(seconds(g.GetFullInMs()))
		}
	}
	for _, a := range answers {
		o := a.overview
		s.Revision, s.CompactRevision = max(s.Revision, o.GetRevision()), max(s.CompactRevision, o.GetCompactRevision())
		if o.GetSync() != nil {
			most(&s.SyncSeconds, float64(o.GetSync().GetP99Us())/1e6)
		}
		if at := o.GetCompactedUnixMs(); at > 0 {
			least(&s.CompactionAgeSeconds, a.age(at))
		}
		for _, b := range []*usagepb.BackupState{o.GetScheduledBackup(), o.GetContinuousBackup()} {
			s.BackupConfigured = s.BackupConfigured || b != nil
			if at := b.GetLastUnixMs(); at > 0 {
				least(&s.BackupAgeSeconds, max(a.age(at), seconds(o.GetSyncMode().GetUnsyncedMs()))) // a backup follows the disk
			}
		}
	}
	return s
}

// age returns the seconds since a time, by the clock of the server that named it.
func (a *answer) age(unixMs int64) float64 { return max(0, seconds(a.who().GetNowUnixMs()-unixMs)) }

func seconds(ms int64) float64 { return float64(ms) / 1000 }

// share returns part/whole, or 0 if whole is not positive.
func share[T int64 | float64](part, whole T) float64 {
	if whole <= 0 {
		return 0
	}
	return float64(part) / float64(whole)
}

// windowOf returns the seconds that the sums of an answer cover. The floor keeps the rates of a new server sensible.
func windowOf(a *usagepb.ActivityResponse) float64 { return max(1, seconds(a.GetWindowMs())) }

func (r *Report) addWrites(a *usagepb.ActivityResponse) {
	r.WindowSeconds, r.StepSeconds = windowOf(a), seconds(a.GetSlotMs())
	for _, p := range a.GetPrefixes() {
		w := writesOf(p, a)
		if w.Writes == 0 && !slices.ContainsFunc(w.Series, func(r Rate) bool { return r.Writes > 0 }) {
			continue
		}
		r.Writes = append(r.Writes, w)
		for _, m := range p.GetManagers().GetManagers() {
			part := share(m.GetSamples(), p.GetManagers().GetSampled())
			r.Managers = append(r.Managers, Manager{Name: Name(m.GetName()), Prefix: w.Prefix, Rate: Rate{w.Writes * part, w.Bytes * part}})
		}
	}
	r.Total = writesOf(a.GetTotal(), a)
	for _, k := range a.GetHotKeys() {
		key := Name(k.GetKey().GetPrefix())
		hot := HotKey{Key: key, KeyBase64: key.binary(), Rate: rateOf(k.GetWrites(), k.GetBytes(), r.WindowSeconds), Fields: []Name{}}
		hot.Managers, hot.ManagersNote = managersOf(k.GetManagers(), k.GetKey())
		r.HotKeys = append(r.HotKeys, hot)
	}
	// Many small writes slow a store down, and a few large ones fill it. So both count.
	busier := func(a, b Rate) int {
		all := r.Total.Rate
		return cmp.Compare(share(b.Writes, all.Writes)+share(b.Bytes, all.Bytes), share(a.Writes, all.Writes)+share(a.Bytes, all.Bytes))
	}
	slices.SortStableFunc(r.Writes, func(a, b Writes) int { return busier(a.Rate, b.Rate) })
	slices.SortStableFunc(r.HotKeys, func(a, b HotKey) int { return busier(a.Rate, b.Rate) })
	slices.SortStableFunc(r.Managers, func(a, b Manager) int { return busier(a.Rate, b.Rate) })
}

func rateOf(writes, bytes int64, seconds float64) Rate {
	return Rate{share(float64(writes), seconds), share(float64(bytes), seconds)}
}

func writesOf(p *usagepb.PrefixWrites, a *usagepb.ActivityResponse) Writes {
	prefix := Name(p.GetGroup().GetPrefix())
	w := Writes{
		Prefix: prefix, PrefixBase64: prefix.binary(), Rate: rateOf(p.GetWrites(), p.GetBytes(), windowOf(a)),
		NewKeys: float64(p.GetNewKeys()-p.GetDeletes()) / windowOf(a), Series: []Rate{},
	}
	w.Managers, w.ManagersNote = managersOf(p.GetManagers(), p.GetGroup())
	for i := range min(len(p.GetWritesSeries()), len(p.GetBytesSeries())) {
		// The last slot is incomplete. Its first second says too little about a rate.
		begin := a.GetFirstSlotUnixMs() + int64(i)*a.GetSlotMs()
		if length := min(a.GetSlotMs(), a.GetResponder().GetNowUnixMs()-begin); length >= 1000 {
			w.Series = append(w.Series, rateOf(p.GetWritesSeries()[i], p.GetBytesSeries()[i], seconds(length)))
		}
	}
	return w
}

// The values of a ManagersNote.
const (
	managersEncrypted = "encrypted"
	managersAbsent    = "no managedFields"
	managersUncertain = "uncertain"
)

// managersOf returns the managers that have at least a tenth of a sample.
func managersOf(m *usagepb.Managers, keys *usagepb.KeyGroup) (names []Name, note string) {
	names = []Name{}
	for i, manager := range m.GetManagers() {
		if manager.GetSamples()*10 >= m.GetSampled() {
			names = append(names, Name(manager.GetName()))
			if i == 0 && manager.GetUncertain()*2 > manager.GetSamples() {
				note = managersUncertain
			}
		}
	}
	switch {
	case len(names) > 0:
	case m.GetEncrypted() > 0:
		note = managersEncrypted
	case m.GetWithout() > 0 && len(keys.GetResource()) > 0:
		note = managersAbsent
	}
	return names, note
}

func clientsOf(answers []*answer) []Client {
	clients, index := []Client{}, map[Client]int{}
	var all Client
	for _, a := range answers {
		add := func(id Client, u *usagepb.ClientUsage) {
			if u.GetRequests() == 0 && u.GetReadBytes() == 0 && u.GetWatches() == 0 {
				return
			}
			if _, ok := index[id]; !ok {
				index[id], clients = len(clients), append(clients, id)
			}
			for _, c := range []*Client{&clients[index[id]], &all} {
				c.Requests += float64(u.GetRequests()) / windowOf(a.activity)
				c.Writes += float64(u.GetWrites()) / windowOf(a.activity)
				c.ReadBytes += float64(u.GetReadBytes()) / windowOf(a.activity)
				c.Watches += u.GetWatches()
			}
		}
		for _, u := range a.activity.GetClients() {
			add(Client{User: Name(u.GetUser()), Certificate: Name(u.GetCertificate()), Address: Name(u.GetAddress())}, u)
		}
		add(Client{Address: "(others)"}, a.activity.GetOtherClients())
	}
	load := func(c Client) float64 {
		return share(c.Requests, all.Requests) + share(c.ReadBytes, all.ReadBytes) + share(c.Watches, all.Watches)
	}
	slices.SortStableFunc(clients, func(a, b Client) int { return cmp.Compare(load(b), load(a)) })
	return clients
}
