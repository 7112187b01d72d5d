package mvcc

import (
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"unsafe"
)

func keysOf(l keyList) (keys []string) {
	var j joiner
	for i := range l.len() {
		keys = append(keys, j.join(l.at(i)))
	}
	return keys
}

// TestKeyList compares a list with a slice. Keys are prefixes of each other, and lie on both sides of maxPackedKey.
func TestKeyList(t *testing.T) {
	for seed := range uint64(60) {
		r := rand.New(rand.NewPCG(seed, 2))
		prefix := strings.Repeat("p", []int{0, 3, maxPackedKey - 4}[seed%3])
		newKey := func() string {
			key := prefix
			if r.IntN(40) == 0 {
				key = key[:r.IntN(len(key)+1)]
			}
			for range r.IntN(5 + int(seed%2)) {
				key += []string{"\x00", "p", "\xff"}[r.IntN(3)]
			}
			return key
		}
		var list keyList
		var want []string
		for range 300 {
			key := newKey()
			i, found := slices.BinarySearch(want, key)
			if at, ok := list.find(key); at != i || ok != found {
				t.Fatalf("seed %d: find(%q) in %q = %d, %v", seed, key, want, at, ok)
			}
			for j, other := range want {
				if k := list.at(j); k.compare(key) != strings.Compare(other, key) || k.hasPrefix(key) != strings.HasPrefix(other, key) {
					t.Fatalf("seed %d: %q and %q compare wrongly", seed, k, key)
				}
			}
			if found || len(want) > maxItems {
				i = r.IntN(len(want))
				list, want = list.replace(i, i+1), slices.Delete(want, i, i+1)
			} else {
				cut := r.IntN(len(key) + 1)
				list, want = list.replace(i, i, splitKey{key[:cut], key[cut:]}), slices.Insert(want, i, key)
			}
			if got := keysOf(list); !slices.Equal(got, want) {
				t.Fatalf("seed %d: %q, want %q", seed, got, want)
			}
		}
	}
}

// A key of a megabyte must not slow down the writes of its neighbours.
func TestLongKeysAreNotCopied(t *testing.T) {
	long := strings.Repeat("k", 1<<20)
	list := packKeys(splitKey{rest: long}).replace(0, 0, splitKey{rest: "a"})
	if unsafe.StringData(keysOf(list)[1]) != unsafe.StringData(long) {
		t.Error("the key was copied")
	}
}

// A key may be part of a large request, which the list must not keep in memory.
func TestShortKeysAreCopied(t *testing.T) {
	request := strings.Repeat("k", 1<<20)
	list := packKeys(splitKey{rest: request[:maxPackedKey]}, splitKey{rest: request})
	if unsafe.StringData(keysOf(list)[0]) == unsafe.StringData(request) {
		t.Error("the key was not copied")
	}
}

func TestJoinedKeysShareAllocations(t *testing.T) {
	allocations := testing.AllocsPerRun(1, func() {
		var j joiner
		for range 1000 {
			j.join(splitKey{"/registry/pods/", "name"})
		}
	})
	if allocations > 100 {
		t.Errorf("1000 keys take %v allocations", allocations)
	}
}
