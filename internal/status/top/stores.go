package top

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/gdamore/tcell/v3"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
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
	Conditions []condition.Condition `json:"conditions"`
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
	r.Conditions = health.OfHost(list, s.Flags)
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

// head returns the totals, and a line for each condition. It leaves the remedies to keelson status, as the report of one store does.
func (s *Stores) head(r *StoresReport) []line {
	var sum StoreRow
	for _, row := range r.Stores {
		sum.Bytes += row.Bytes
		sum.Connections += row.Connections
		sum.Writes += row.Writes
	}
	lines := []line{{text: fmt.Sprintf("%s has loaded %d of %s: %s, %s, %s writes/s", r.Machine, len(r.Stores), human.Count(r.Total, "store"),
		formatBytes(sum.Bytes), human.Count(sum.Connections, "connection"), formatRate(sum.Writes))}}
	for _, c := range r.Conditions {
		if c.Severity() != condition.Advice {
			lines = append(lines, line{Headline(c), roleProblem})
		}
	}
	if len(lines) > 1 {
		lines = append(lines, line{text: remedy.Words(append([]string{"keelson", "status"}, s.Flags...)).String()})
	}
	return lines
}

// Headline returns a condition of a host on one line that is safe to print.
func Headline(c condition.Condition) string {
	return oneLine(fmt.Sprintf("%s has %s: %s.", cmp.Or(c.Store, "The host"), c.Name, c.Text))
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
	lines, limit := s.head(r), cmp.Or(s.Limit, 10)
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

// storesView is the state of the live view of a host.
type storesView struct {
	report *StoresReport
	err    error // why the report is old
	order  int
}

// Run shows the first report and then new ones, until the user quits or ctx ends. It leaves the terminal as it has found it.
func (s *Stores) Run(ctx context.Context, first *StoresReport, interval time.Duration) error {
	screen, err := openScreen()
	if err != nil {
		return err
	}
	v := storesView{report: first}
	return screenLoop{
		screen: screen, noColor: true,
		lines: func(size Window) []line { return v.lines(s, size.Height) },
		fetch: func(ctx context.Context, send func(func())) {
			for wait.Sleep(ctx, interval) {
				r, err := s.Collect(ctx)
				send(func() { v.report, v.err = cmp.Or(r, v.report), err })
			}
		},
		press: func(key tcell.Key, r rune) {
			switch {
			case r >= '1' && int(r-'1') < len(storeOrders):
				v.order = int(r - '1')
			case key == tcell.KeyTab:
				v.order = (v.order + 1) % len(storeOrders)
			}
		},
	}.run(ctx)
}

func (v storesView) lines(s *Stores, height int) []line {
	lines := s.head(v.report)
	if room := max(2, height/3); len(lines) > room+1 {
		lines = append(lines[:room:room], line{fmt.Sprintf("%d more lines of problems: see --once", len(lines)-room), roleProblem})
	}
	if v.err != nil {
		lines = append(lines, line{"These figures are stale: " + Name(reason.PlainText(v.err.Error())).String(), roleProblem})
	}
	lines = append(lines, line{text: "1 size   2 writes   3 connections   q quit"})
	return append(lines, v.report.table(storeOrders[v.order], cmp.Or(s.Limit, height))...)
}
