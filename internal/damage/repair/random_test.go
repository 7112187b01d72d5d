package repair

import (
	"bytes"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/kit/assert"
)

var damages = flag.Int("damages", 16, "the number of cases in TestRandomDamage")

// TestRandomDamage damages a stopped or a killed store, repairs and starts it, and compares it with what was written and reported.
func TestRandomDamage(t *testing.T) {
	slow.Test(t)
	seed := testseed.For(t)
	random, base, values := rand.New(rand.NewPCG(seed, 0)), newStore(t), map[string]bool{}
	write := func(n int) (rev int64) {
		for range n {
			key := fmt.Sprint("key-", random.IntN(50))
			if random.IntN(5) == 0 {
				base.del(key)
				continue
			}
			value := fmt.Sprint(random.Uint64(), strings.Repeat("v", []int{10, 300, 900, 9000}[random.IntN(4)]))
			values[key+value], rev = true, base.put(key, value)
		}
		return rev
	}
	compact := write(60)
	write(20)
	from := base.snapshot()
	must(base.client.Compact(t.Context(), compact, clientv3.WithCompactPhysical()))
	write(20)
	base.age()
	base.start("")
	write(20)
	killed := base.clone(t)
	base.stop()
	repaired := 0
	for i := range *damages {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, uint64(i)+1))
			s := []*store{base, killed}[random.IntN(2)].clone(t)
			for range 1 + random.IntN(2) {
				s.damageAtRandom(random, []string{s.database(), s.database(), s.segment()}[random.IntN(3)])
			}
			r, err := s.repair([]*source.Source{nil, from}[random.IntN(2)])
			t.Logf("%v%v", r, err)
			if err != nil && strings.Contains(err.Error(), restoreInstead) && !strings.Contains(err.Error(), "still have a fault") || r.Sound && r.EndUncertain {
				return // too little is left, or a server warns that writes may be missing
			}
			assert.OK(t, err)
			if r.Applied {
				repaired++
			}
			s.start("")
			s.compare(r)
			now, _ := s.current()
			for key, got := range now {
				if !values[key+got.value] {
					t.Errorf("key %q has a value that it was never given", key)
				}
			}
			s.put("after", "the repair")
			s.stop()
			if r, err := Run(t.Context(), Options{DataDir: s.dir}); err != nil || !r.Sound {
				t.Errorf("after a start: %v%v", r, err)
			}
		})
	}
	if repaired < *damages/4 {
		t.Errorf("only %d of %d cases needed a repair", repaired, *damages)
	}
}

func (s *store) damageAtRandom(random *rand.Rand, path string) {
	b := must(os.ReadFile(path))
	used := len(bytes.TrimRight(b[:max(len(b)-32, 0)], "\x00")) // without a stop note and unused space
	if used == 0 {
		return
	}
	at, how := random.IntN(used), random.IntN(5)
	switch block := b[at/4096*4096 : min(at/4096*4096+4096, len(b))]; how {
	case 0:
		b[at] ^= 1 << random.IntN(8)
	case 1:
		block[random.IntN(min(24, len(block)))] ^= 1 << random.IntN(8) // the header of a page
	case 2:
		clear(block)
	case 3:
		for i := at; i < min(at+64, len(b)); i++ {
			b[i] = byte(random.Uint32())
		}
	case 4:
		b = b[:at]
	}
	s.Logf("damage %d at offset %d of %s", how, at, path)
	assert.OK(s.T, os.WriteFile(path, b, 0o600))
}
