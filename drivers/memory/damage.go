package memory

import (
	"context"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
)

// Damage says which part of an entry is damaged.
type Damage uint8

// The states of an entry. Reads treat a damaged entry as rule DR7 demands.
const (
	Sound Damage = iota
	BadValue
	BadMeta
)

// advice stands for the text with which a real driver names its file and the remedy.
const advice = "The log is in memory, and a test has damaged it"

// Damage sets the state of the entry at a position. It panics if there is no such entry.
func (s *Database) Damage(position int64, d Damage) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.at(position).damage = d
}

// read returns the record as a scan with these options does.
func (r *record) read(opts drivers.ScanOptions) (drivers.Entry, error) {
	switch {
	case r.damage == BadMeta:
		return drivers.Entry{}, r.corrupt()
	case r.damage == Sound || !opts.Values:
		return r.entry(opts.Values), nil
	case !opts.Damaged:
		return drivers.Entry{}, &drivers.DamagedValues{Positions: []int64{r.position}, Advice: advice}
	}
	e := r.entry(false)
	e.Damaged = true
	return e, nil
}

func (r *record) corrupt() error {
	return fmt.Errorf("%w: the entry at position %d is not what was written. %s", drivers.ErrCorrupt, r.position, advice)
}

// LoadDamaged implements drivers.DamageLoader.
func (l *Log) LoadDamaged(ctx context.Context, fn func([]drivers.Entry) error) (drivers.Bounds, error) {
	return l.load(ctx, drivers.ScanOptions{Values: true, Damaged: true}, fn)
}
