package memory

import (
	"fmt"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/drivertest"
)

func TestContract(t *testing.T) { contract(t, NewDatabase) }

func TestDatastoreContract(t *testing.T) {
	contract(t, func() *Database { return NewDatastore().log.db })
}

func TestDatastoreFreesScrubbedEntries(t *testing.T) {
	d := NewDatastore()
	end := mustAppend(t, d.log, drivers.End{}, batch(1, 1))
	one, _, _ := d.Size(t.Context())
	for range 1000 {
		end = mustAppend(t, d.log, end, batch(1, 1))
		if err := d.Scrub(t.Context(), []int64{end.Position - 1}); err != nil {
			t.Fatal(err)
		}
	}
	if size, _, _ := d.Size(t.Context()); size != one || one == 0 || cap(d.log.db.records) > 8 || d.log.db.scrubs != nil {
		t.Errorf("%d bytes, want %d; room for %d records", size, one, cap(d.log.db.records))
	}
}

func contract(t *testing.T, newStore func() *Database) {
	var mu sync.Mutex
	stores := make(map[string]*Database)
	drivertest.Run(t, drivertest.Harness{
		Shared: true,
		New: func(t *testing.T) string {
			mu.Lock()
			defer mu.Unlock()
			place := fmt.Sprint(len(stores))
			stores[place] = newStore()
			return place
		},
		Open: func(place string) (drivertest.Log, error) {
			mu.Lock()
			defer mu.Unlock()
			return stores[place].Open(), nil
		},
		Doubt: func(_ *testing.T, l drivertest.Log, d drivertest.Doubt) {
			op := OpAppend
			if d.Scrub {
				op = OpScrub
			}
			l.(*Log).Inject(op, Fault{Err: drivers.ErrUncertain, Apply: d.Done})
		},
	})
}
