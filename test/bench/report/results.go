package report

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/keelson-io/keelson/test/bench/load"
)

// Values holds a server's figures for a measure, indexed by round. NaN marks a failed round.
type Values []float64

// MarshalJSON writes a failed round as null.
func (v Values) MarshalJSON() ([]byte, error) {
	out := make([]*float64, len(v))
	for i := range v {
		if !math.IsNaN(v[i]) {
			out[i] = &v[i]
		}
	}
	return json.Marshal(out)
}

// complete reports whether there are figures and no round has failed.
func (v Values) complete() bool { return len(v) > 0 && !slices.ContainsFunc(v, math.IsNaN) }

func (v Values) plus(d float64) Values {
	out := slices.Clone(v)
	for i := range out {
		out[i] += d
	}
	return out
}

// Row holds the figures of one measure, by server name.
type Row struct {
	load.Measure
	Values map[string]Values
}

// Failure describes a failed run.
type Failure struct {
	Round  int    `json:"round"`
	Load   string `json:"load"`
	Server string `json:"server"`
	Error  string `json:"error"`
}

// Results holds everything that one benchmark session has measured for a table.
type Results struct {
	Table    Table
	Date     time.Time
	Machine  Machine
	Software string // an optional sentence on other software that affects the figures
	Rounds   int
	Scale    float64
	Rows     []Row
	Failures []Failure
}

// New makes empty results with a row for every measure of the table's loads.
func New(t Table) *Results {
	r := &Results{Table: t}
	for _, l := range t.Loads {
		for _, m := range l.Measures {
			r.Rows = append(r.Rows, Row{Measure: m, Values: make(map[string]Values)})
		}
	}
	return r
}

// Add records one round's figures for a load and server. figures is nil if the round failed.
func (r *Results) Add(l load.Load, serverName string, figures load.Figures) {
	for _, m := range l.Measures {
		value, ok := figures[m.ID]
		if !ok && figures != nil {
			continue // the measure does not apply to this server
		}
		if !ok {
			value = math.NaN()
		}
		row := r.row(m.ID)
		row.Values[serverName] = append(row.Values[serverName], value)
	}
}

func (r *Results) row(id string) *Row {
	i := slices.IndexFunc(r.Rows, func(row Row) bool { return row.ID == id })
	if i < 0 {
		panic("report: figures for a measure that the results were not made for: " + id)
	}
	return &r.Rows[i]
}

// AddElsewhere adds the figures of a load that another program ran. It reads them from dir/<load>.json, if that file exists.
// The format is {"memory-kube.idle": {"etcd": [1.0], "keelson": [1.0]}}.
func (r *Results) AddElsewhere(l load.Load, dir string) error {
	path := filepath.Join(dir, l.Name+".json")
	data, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("read figures measured elsewhere: %w", err)
	}
	var found map[string]map[string]Values
	if err := json.Unmarshal(data, &found); err != nil {
		return fmt.Errorf("read figures of %s: %w", path, err)
	}
	for _, m := range l.Measures {
		for name, values := range found[m.ID] {
			r.row(m.ID).Values[name] = values
		}
	}
	return nil
}

// Judgeable reports whether every run succeeded for Keelson and the reference server. A failure of any other server is reported, but does
// not invalidate the results.
func (r *Results) Judgeable() bool {
	return !slices.ContainsFunc(r.Failures, func(f Failure) bool {
		return f.Server == r.Table.Ours || f.Server == r.Table.Reference ||
			slices.ContainsFunc(r.Table.Floors, func(fl Floor) bool { return fl.Of == f.Server })
	})
}

// Verdicts checks the results against the table's performance targets. It skips a target if the results have no row for its measure.
func (r *Results) Verdicts() []Verdict {
	var out []Verdict
	for _, row := range r.Rows {
		out = append(out, r.verdicts(row)...)
	}
	return out
}

func (r *Results) verdicts(row Row) []Verdict {
	var out []Verdict
	for _, f := range r.Table.Floors {
		if f.Measure == row.ID {
			out = append(out, f.Judge(row))
		}
	}
	return out
}
