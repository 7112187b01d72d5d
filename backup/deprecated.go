package backup

// DirToBe is the former name of NewWriteDir.
//
// Deprecated: use NewWriteDir.
func DirToBe(path string) *Dir { return NewWriteDir(path) }

// AtDir is the former name of NewReadDir.
//
// Deprecated: use NewReadDir.
func AtDir(path string) *Dir { return NewReadDir(path) }

// ErrStrange is the former name of ErrFutureBackups.
//
// Deprecated: use ErrFutureBackups.
var ErrStrange = ErrFutureBackups
