package postgres

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// hookedConn calls a function before each write.
type hookedConn struct {
	net.Conn
	before func(request []byte)
}

func (c hookedConn) Write(request []byte) (int, error) {
	c.before(request)
	return c.Conn.Write(request)
}

var errFirstBatch = errors.New("one batch is enough")

// firstAfter returns the first batch that Follow passes on.
func firstAfter(ctx context.Context, l *Log, after drivers.End) (first *drivers.Batch, _ error) {
	err := l.Follow(ctx, after, func(b *drivers.Batch) error { first = b; return errFirstBatch })
	if errors.Is(err, errFirstBatch) {
		err = nil
	}
	return first, err
}

// forked returns two logs that share their first batch, and a function that puts the second log in the place of the first.
// Each log's second batch has the given number of entries, whose Meta is the batch's ID: 2 in the first log, and 3 in the second.
func forked(t *testing.T, lost, kept int) (o Options, common drivers.End, failOver func()) {
	o, other := place(t), place(t)
	for i, at := range []Options{o, other} {
		l := open(t, at)
		common = put(t, l, 1)
		b := batch(byte(2 + i))
		b.Entries = slices.Repeat(b.Entries, []int{lost, kept}[i])
		assert.OK(t, errors.Join(l.Append(t.Context(), common, b), l.Close()))
	}
	return o, common, func() {
		_, err := sharedServer(t).Query(t.Context(), fmt.Sprintf("DROP SCHEMA %[1]s CASCADE; ALTER SCHEMA %[2]s RENAME TO %[1]s", o.Name, other.Name))
		assert.OK(t, err)
	}
}

// A batch that needs two queries is replaced between them. Follow must neither mix the two histories, nor report damage.
func TestFailoverWithinABatch(t *testing.T) {
	t.Parallel()
	for name, kept := range map[string]int{"by a longer one": sliceRows + 20, "by a shorter one": 5} {
		t.Run(name, func(t *testing.T) {
			o, common, failOver := forked(t, sliceRows+10, kept)
			slicesLeft := -1
			o.dial = func(ctx context.Context, network, address string) (net.Conn, error) {
				c, err := new(net.Dialer).DialContext(ctx, network, address)
				return hookedConn{c, func(request []byte) {
					if bytes.Contains(request, []byte(") slice WHERE")) {
						if slicesLeft--; slicesLeft == 0 {
							failOver()
						}
					}
				}}, err
			}
			l, err := Open(t.Context(), o)
			assert.OK(t, err)
			defer l.Close()
			slicesLeft = 2
			b, err := firstAfter(t.Context(), l, common)
			assert.OK(t, err)
			assert.Equal(t, len(b.Entries), kept)
			assert.Equal(t, slices.ContainsFunc(b.Entries, func(e drivers.Entry) bool { return e.Meta[0] != 3 }), false)
		})
	}
}

// Once Follow has found that a cached batch is lost, it does not pass that batch on again.
func TestFollowForgetsALostBatch(t *testing.T) {
	t.Parallel()
	o, common, failOver := forked(t, 1, 5)
	l, err := Open(t.Context(), o)
	assert.OK(t, err)
	defer l.Close()
	failOver()
	if _, err := firstAfter(t.Context(), l, drivers.End{Position: 2, Batch: drivers.BatchID{2}}); !errors.Is(err, drivers.ErrDiverged) {
		t.Fatalf("got %v, want ErrDiverged", err)
	}
	b, err := firstAfter(t.Context(), l, common)
	assert.OK(t, err)
	assert.Equal(t, b.ID, drivers.BatchID{3})
}
