package damage

import "errors"

// ReadError is the error of a disk that refuses a read. The data may be intact.
type ReadError struct {
	Path  string
	Cause error
	// Whole is set if the file's header cannot be read either. Otherwise the failure counts as damage, like a bad sector.
	Whole bool
}

func (u *ReadError) Error() string {
	text := "the file " + u.Path + " cannot be read: " + u.Cause.Error()
	if u.Whole {
		return text
	}
	return "a part of " + text
}

func (u *ReadError) Unwrap() error { return u.Cause }

// WhollyUnreadable reports whether err says that nothing of a file can be read.
func WhollyUnreadable(err error) bool {
	u, ok := errors.AsType[*ReadError](err)
	return ok && u.Whole
}
