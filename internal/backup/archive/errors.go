package archive

import (
	"errors"
	"fmt"
	"strings"
)

var (
	// ErrNoBackup means that the place holds no continuous backup, or none of the wanted store.
	ErrNoBackup = errors.New("there is no continuous backup")
	// ErrSeveralStores means that the caller must choose one of the place's stores.
	ErrSeveralStores = errors.New("the destination holds several stores")
	// ErrNewer means that a newer Keelson wrote to the place.
	ErrNewer = errors.New("the backup has a newer format: use the version of Keelson that wrote it")
	// ErrContested means that two servers wrote different histories until the end. The caller must choose a timeline.
	ErrContested = errors.New("two servers wrote diverged histories of this store, so no moment is the newest")
	// ErrNoTimeline means that Moment.Timeline names no timeline, or several.
	ErrNoTimeline = errors.New("the timeline is not known")
	// ErrNoIdentity means that the backup is encrypted, and the caller gave no identity.
	ErrNoIdentity = errors.New("the backup is encrypted")
	// ErrWrongKey means that none of the caller's identities opens an object.
	ErrWrongKey = errors.New("the backup is encrypted for another key")
)

// NotWholeError means that the backup lacks a moment.
type NotWholeError struct {
	Why string
	// Nearest has the whole moments before and after the wanted one, if there are any.
	Nearest []Point
	// WrongClock is set if the wanted time may stand for several moments.
	WrongClock bool
}

func (e *NotWholeError) Error() string {
	if len(e.Nearest) == 0 {
		return e.Why + "; no moment is whole"
	}
	var points []string
	for _, p := range e.Nearest {
		points = append(points, p.String())
	}
	if len(points) == 1 {
		return e.Why + "; the nearest whole moment is " + points[0]
	}
	return e.Why + "; the nearest complete moments are " + strings.Join(points, " and ")
}

// BadObjectError means that an object is missing, cut, altered or foreign.
type BadObjectError struct {
	// Name is the object's name in the place.
	Name string
	Err  error
	// Whole is the newest moment that does not need the object. It is zero if there is none.
	Whole Point
	// Retry is set if the object belongs to a base, and an older base leads to the same moment. StoreBackup.Open then takes that base.
	Retry bool
}

func (e *BadObjectError) Error() string {
	text := fmt.Sprintf("the object %s is bad: %v", e.Name, e.Err)
	if e.Whole.Revision == 0 {
		return text
	}
	return text + "; the newest moment before it is " + e.Whole.String()
}

func (e *BadObjectError) Unwrap() error { return e.Err }

// IsBad reports whether err is a *BadObjectError. Any other error of a read says nothing about the object.
func IsBad(err error) bool { return errors.As(err, new(*BadObjectError)) }

func bad(o *Object, format string, args ...any) error {
	return &BadObjectError{Name: o.Name(), Err: fmt.Errorf(format, args...)}
}
