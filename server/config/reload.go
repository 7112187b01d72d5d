package config

// origin says how options were read from a configuration file.
type origin struct {
	in     Input
	loaded bool // by Load, and not only by Parse
}

// Reload returns the options that the same command line would give now. They differ from o only if the configuration file has changed.
// The caller of Parse completes its options in unknown ways. For those, Reload only checks that the file still parses.
func (o *Options) Reload() (Options, error) {
	switch {
	case o.origin == nil:
		return *o, nil
	case o.origin.loaded:
		next, _, err := Load(o.origin.in)
		return next, err
	}
	_, _, err := Parse(o.origin.in)
	return *o, err
}
