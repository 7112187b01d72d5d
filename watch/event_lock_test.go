package watch

import (
	"testing"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// One stream reads a previous value slowly. Another stream encodes the same event meanwhile, and both get the same copy.
func TestSlowReadStopsNoOtherStream(t *testing.T) {
	e := &Event{Event: &mvcc.Event{Key: "k", Replaces: &mvcc.Version{Main: 1}}}
	read := func() ([]byte, bool, error) { return []byte("old"), true, nil }
	var fast []byte
	slow, err := e.Encode(func() (_ []byte, _ bool, err error) {
		if !e.encoding.TryLock() {
			t.Fatal("the event is locked during the read")
		}
		e.encoding.Unlock()
		if fast, err = e.Encode(read); err != nil {
			t.Fatal(err)
		}
		return read()
	})
	if err != nil {
		t.Fatal(err)
	}
	if &slow[0] != &fast[0] {
		t.Error("each stream has a copy of its own")
	}
}
