package migrate

// ErrAlone is the former name of ErrNoQuorum.
//
// Deprecated: use ErrNoQuorum.
var ErrAlone = ErrNoQuorum

// ErrUnsettled is the former name of ErrInconclusive.
//
// Deprecated: use ErrInconclusive.
var ErrUnsettled = ErrInconclusive

// Reaches is the former name of CheckRevision.
//
// Deprecated: use CheckRevision.
func Reaches(revision, acknowledged int64) error { return CheckRevision(revision, acknowledged) }
