package config

import "time"

// An inertFlag is an etcd flag that has no effect in Keelson. Its value is checked and discarded.
type inertFlag struct {
	name string
	why  string
	into any // a pointer that receives the value, or a choices that lists the allowed values
}

func inertFlags() []inertFlag {
	const (
		files = "Keelson has no such files"
		bbolt = "the data is not kept in bbolt"
		v2    = "there is no version 2 store"
	)
	return []inertFlag{
		{"max-snapshots", files, new(uint)},
		{"max-wals", files, new(uint)},
		{"backend-bbolt-freelist-type", bbolt, new(string)},
		{"backend-batch-interval", "requests that wait are committed together, without a timer", new(time.Duration)},
		{"backend-batch-limit", "requests that wait are committed together, without a timer", new(int)},
		{"memory-mlock", "Keelson does not map its database into memory", new(bool)},
		{"initial-election-tick-advance", "elections have no ticks to skip", new(bool)},
		{"downgrade-check-time", "there is no downgrade to monitor", new(time.Duration)},
		{"v2-deprecation", v2, choices{[]string{"write-only", "write-only-skip-check", "write-only-drop-data", "gone"}}},
	}
}

func (f *flags) inert() {
	f.begin("Accepted for compatibility with etcd, but ignored").unused = true
	for _, in := range inertFlags() {
		usage := "No effect: " + in.why + "."
		switch into := in.into.(type) {
		case *string:
			f.text(into, in.name, usage)
		case *bool:
			f.boolean(into, in.name, usage)
		case *uint:
			f.uint(into, in.name, usage)
		case *int:
			f.int(into, in.name, usage)
		case *time.Duration:
			f.duration(into, in.name, usage)
		case choices:
			f.value(into, in.name, usage)
		}
	}
}

// deprecated returns etcd's deprecation notice for a flag, if there is one. Scripts search for these texts.
func deprecated(flag string) string {
	switch flag {
	case "max-snapshots":
		return "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8. "
	case "v2-deprecation":
		return "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring user input. "
	}
	return ""
}

func inertWarnings(given map[string]bool) []Warning {
	var ws []Warning
	for _, in := range inertFlags() {
		if given[in.name] {
			ws = append(ws, Warning{Flag: in.name, Text: deprecated(in.name) + "option has no effect: " + in.why})
		}
	}
	return ws
}

// obsolete defines very old flags, which etcd accepts silently.
func (f *flags) obsolete() {
	for _, name := range []string{
		"cluster-active-size", "cluster-remove-delay", "cluster-sync-interval", "config", "force",
		"max-result-buffer", "max-retry-attempts", "peer-heartbeat-interval", "peer-election-timeout",
		"retry-interval", "snapshot", "v", "vv", "test.coverprofile", "test.outputdir",
	} {
		f.Var(obsolete{}, name, "")
	}
}

type obsolete struct{}

func (obsolete) String() string   { return "" }
func (obsolete) Set(string) error { return nil }
func (obsolete) IsBoolFlag() bool { return true }
