package etcdfile

import "os"

// Of is the former name of FromFile.
//
// Deprecated: use FromFile.
func Of(file *os.File, opts Options) (*File, error) { return FromFile(file, opts) }

// Needs is the former name of EstimateSize.
//
// Deprecated: use EstimateSize.
func Needs(rows, bytes int64) int64 { return EstimateSize(rows, bytes) }
