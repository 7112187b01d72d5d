package top

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
)

// firstSample is the time over which the first report measures its rates.
const firstSample = time.Second

// Stores reports on the stores of one "keelson host". It is not safe for concurrent use.
type Stores struct {
	Client  adminpb.StoresClient
	Machine Name
	Flags   []string      // lead a remedy to the host
	Timeout time.Duration // for each call
	// Limit is the number of rows of each list. 0 stands for what fits the screen, or 10. A report always has all stores.
	Limit int

	last    map[string]*adminpb.StoreUse // by the store's location
	sampled time.Time
}

// StoresReport is what one host knows about its stores.
type StoresReport struct {
	Machine Name `json:"machine"`
	// Total counts all stores in the catalog.
	Total int `json:"total"`
	// Stores has the loaded stores, the largest first.
	Stores []StoreRow     `json:"stores"`
	Failed []StoreFailure `json:"failed"`
	// Conditions are those of the host and of all its stores, the most urgent first.
	Conditions []HostCondition `json:"conditions"`
}

// StoreRow is a loaded store. The rates are for one second.
type StoreRow struct {
	Name        Name    `json:"name"`
	Bytes       int64   `json:"bytes"`
	Quota       int64   `json:"quota"`
	Keys        int64   `json:"keys"`
	Connections int64   `json:"connections"`
	Writes      float64 `json:"writes_per_second"`
	Requests    float64 `json:"requests_per_second"`
	Alarms      []Name  `json:"alarms,omitempty"`
}

// StoreFailure is a store that has failed, and is not loaded again yet.
type StoreFailure struct {
	Name  Name `json:"name"`
	Error Name `json:"error"`
}

// Collect returns a report with the rates since the last one. The first call takes a second.
func (s *Stores) Collect(ctx context.Context) (*StoresReport, error) {
	if s.last == nil {
		if _, err := s.sample(ctx); err != nil {
			return nil, err
		}
		if !wait.Sleep(ctx, firstSample) {
			return nil, ctx.Err()
		}
	}
	return s.sample(ctx)
}

func (s *Stores) sample(ctx context.Context) (*StoresReport, error) {
	ctx, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()
	list, err := s.Client.List(ctx, &adminpb.StoreListRequest{Applied: true})
	if err != nil {
		return nil, err
	}
	now, uses := time.Now(), map[string]*adminpb.StoreUse{}
	rate := func(before, after int64) float64 {
		if after < before {
			before = 0 // the store was loaded again
		}
		return float64(after-before) / now.Sub(s.sampled).Seconds()
	}
	r := &StoresReport{Machine: s.Machine, Total: len(list.Stores), Stores: []StoreRow{}, Failed: []StoreFailure{}}
	r.Conditions = HostConditions(list, s.Flags)
	for _, store := range list.Stores {
		switch u, last := store.Use, s.last[store.Location]; {
		case u.GetLoaded():
			uses[store.Location] = u
			row := StoreRow{
				Name: Name(store.Name), Bytes: u.Bytes, Quota: u.Quota, Keys: u.Keys, Connections: u.Connections,
				Writes: rate(last.GetWrites(), u.Writes), Requests: rate(last.GetRequests(), u.Requests),
			}
			for _, alarm := range u.Alarms {
				row.Alarms = append(row.Alarms, Name(alarm))
			}
			r.Stores = append(r.Stores, row)
		case u != nil:
			r.Failed = append(r.Failed, StoreFailure{Name(store.Name), Name(u.LastError)})
		}
	}
	r.Stores = storeOrders[0].sorted(r.Stores)
	s.last, s.sampled = uses, now
	return r, nil
}

// storeOrder is one of the lists.
type storeOrder struct {
	title string
	key   func(StoreRow) float64
}

var storeOrders = []storeOrder{
	{"size", func(r StoreRow) float64 { return float64(r.Bytes) }},
	{"writes", func(r StoreRow) float64 { return r.Writes }},
	{"connections", func(r StoreRow) float64 { return float64(r.Connections) }},
}

func (o storeOrder) sorted(rows []StoreRow) []StoreRow {
	rows = slices.Clone(rows)
	slices.SortFunc(rows, func(a, b StoreRow) int { return cmp.Or(cmp.Compare(o.key(b), o.key(a)), cmp.Compare(a.Name, b.Name)) })
	return rows
}

// head returns the totals, and a line for each problem.
func (r *StoresReport) head() []line {
	var sum StoreRow
	problems := r.conditionLines()
	for _, f := range r.Failed {
		if !r.explains(f.Name) {
			problems = append(problems, line{fmt.Sprintf("%s has failed: %s", f.Name, f.Error), roleProblem})
		}
	}
	for _, s := range r.Stores {
		sum.Bytes, sum.Connections, sum.Writes = sum.Bytes+s.Bytes, sum.Connections+s.Connections, sum.Writes+s.Writes
		for _, alarm := range s.Alarms {
			if !r.explains(s.Name) {
				problems = append(problems, line{fmt.Sprintf("%s has the alarm %s.", s.Name, alarm), roleProblem})
			}
		}
	}
	return append([]line{{text: fmt.Sprintf("%s has loaded %d of %s: %s, %s, %s writes/s", r.Machine, len(r.Stores), units.Count(r.Total, "store"),
		formatBytes(sum.Bytes), units.Count(sum.Connections, "connection"), formatRate(sum.Writes))}}, problems...)
}

// table returns an empty line, a heading, and the first rows in one order.
func (r *StoresReport) table(order storeOrder, limit int) []line {
	const format = "%8s %5s %9s %9s %11s %6s  %s"
	lines := []line{{}, {fmt.Sprintf(format, "SIZE", "FULL", "KEYS", "WRITES/S", "REQUESTS/S", "CONNS", "STORE, by "+order.title), roleHeading}}
	for _, s := range order.sorted(r.Stores)[:min(limit, len(r.Stores))] {
		full := "-"
		if s.Quota > 0 {
			full = fmt.Sprintf("%d %%", s.Bytes*100/s.Quota)
		}
		lines = append(lines, line{text: fmt.Sprintf(format,
			formatBytes(s.Bytes), full, fmt.Sprint(s.Keys), formatRate(s.Writes), formatRate(s.Requests), fmt.Sprint(s.Connections), s.Name)})
	}
	return lines
}

// WriteTable prints a report as text: one list if it has room for all loaded stores, otherwise one for each order.
func (s *Stores) WriteTable(w io.Writer, r *StoresReport) error {
	lines, limit := r.head(), cmp.Or(s.Limit, 10)
	for i, order := range storeOrders {
		if len(r.Stores) > limit || len(r.Stores) > 0 && i == 0 {
			lines = append(lines, r.table(order, limit)...)
		}
	}
	var text strings.Builder
	for _, l := range lines {
		text.WriteString(l.text + "\n")
	}
	_, err := io.WriteString(w, text.String())
	return err
}
