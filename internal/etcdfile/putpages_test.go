package etcdfile

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"go.etcd.io/bbolt"

	"github.com/keelson-io/keelson/internal/testing/testseed"
)

// etcd goes on writing a restored file. So bbolt must find each key, and survive its deletion, whatever shape the tree has.
// Long keys give a tree many levels.
func TestBboltChangesWrittenTrees(t *testing.T) {
	rng := rand.New(rand.NewPCG(testseed.Value(), 0))
	for n := range 70 {
		w, path := create(t)
		longest := []int{10, 1500, maxKey - 4}[n%3]
		var keys [][]byte
		for i := range n {
			keys = append(keys, append(fmt.Appendf(nil, "%04d", i), make([]byte, rng.IntN(longest))...))
			if err := w.put("test", keys[i], keys[i]); err != nil {
				t.Fatal(err)
			}
		}
		if err := w.Finish(new(Meta)); err != nil {
			t.Fatal(err)
		}
		db, err := bbolt.Open(path, 0o600, &bbolt.Options{NoSync: true, NoGrowSync: true, NoFreelistSync: true})
		if err != nil {
			t.Fatal(err)
		}
		db.StrictMode = true // checks the file at each commit
		if n%2 == 0 {
			slices.Reverse(keys)
		}
		for _, key := range keys {
			err := db.Update(func(tx *bbolt.Tx) error {
				b := tx.Bucket([]byte("test"))
				if !bytes.Equal(b.Get(key), key) {
					return fmt.Errorf("key %.4s is missing", key)
				}
				return b.Delete(key)
			})
			if err != nil {
				t.Fatalf("%d keys: %v", n, err)
			}
		}
		if err := db.Close(); err != nil {
			t.Fatal(err)
		}
	}
}
