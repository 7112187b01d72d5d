package top

import (
	"bytes"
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
