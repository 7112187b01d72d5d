package config

import (
	"encoding/json"
	"flag"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/internal/base/units"
)

// sizesToBytes replaces sizes such as "8GiB" by their number of bytes.
func (doc document) sizesToBytes() error {
	for _, key := range []string{"quota-backend-bytes", "max-request-bytes", "answer-budget-bytes"} {
		var text *string
		if json.Unmarshal(doc[key], &text) != nil || text == nil {
			continue
		}
		n, err := units.ParseSize(*text)
		if err != nil {
			return fmt.Errorf("%s: %w", key, err)
		}
		doc[key] = fmt.Append(nil, n)
	}
	return nil
}

// checkBareDurations examines the durations without a unit. They count as nanoseconds, but their author may have meant days.
//
// For Keelson's own options that mistake deletes backups or history, so less than a second is an error.
// etcd's options must accept what etcd accepts, so they only warn of less than a millisecond.
func (doc document) checkBareDurations() (warnings []Warning, err error) {
	o := Default()
	f := newFlags(&o)
	for _, g := range f.groups {
		for _, name := range g.flags {
			var d time.Duration
			if !isDuration(f.Lookup(name)) || json.Unmarshal(doc.option(name), &d) != nil || d == 0 {
				continue
			}
			text := fmt.Sprintf("%d has no unit, so it means %v: write a unit, as in 90s, 12h or 7d", d, d)
			switch {
			case g.own && d < time.Second:
				return warnings, fmt.Errorf("%s: %s", name, text)
			case g.own, d > 0 && d < time.Millisecond:
				warnings = append(warnings, Warning{name, text})
			}
		}
	}
	return warnings, nil
}

func isDuration(fl *flag.Flag) bool {
	g, ok := fl.Value.(flag.Getter)
	if ok {
		_, ok = g.Get().(time.Duration)
	}
	return ok
}
