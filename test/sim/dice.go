package sim

import (
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

// dice is a source of random choices that is safe for concurrent use.
type dice struct {
	mu  sync.Mutex
	rng *rand.Rand
}

func newDice(seed, stream uint64) *dice { return &dice{rng: rand.New(rand.NewPCG(seed, stream))} }

func (d *dice) intN(n int) int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.rng.IntN(n)
}

func (d *dice) seed() uint64                          { return uint64(d.intN(math.MaxInt)) }
func (d *dice) chance(percent int) bool               { return d.intN(100) < percent }
func (d *dice) upTo(most time.Duration) time.Duration { return time.Duration(d.intN(int(most) + 1)) }

// sleep waits for a random time, up to one of the limits.
func (d *dice) sleep(limits ...time.Duration) { time.Sleep(d.upTo(pick(d, limits...))) }

func pick[T any](d *dice, from ...T) T { return from[d.intN(len(from))] }

func shuffled[T any](d *dice, list []T) []T {
	d.mu.Lock()
	defer d.mu.Unlock()
	list = slices.Clone(list)
	d.rng.Shuffle(len(list), func(i, j int) { list[i], list[j] = list[j], list[i] })
	return list
}
