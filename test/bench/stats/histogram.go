package stats

import (
	"math/bits"
	"time"
)

const (
	subBits = 6            // each power of two has 64 buckets, so a bucket's width is at most 1.6 % of its value
	sub     = 1 << subBits // number of buckets per power of two
	minExp  = 10           // durations below 1,024 ns share the first buckets
	maxExp  = 37           // durations of 137 s or more share the last bucket
	buckets = (maxExp - minExp + 1) * sub
)

// Histogram counts durations in buckets. From 1,024 ns to 137 s, a bucket's width is at most 1.6 % of its value. A Histogram is not safe
// for concurrent use: each client of a load has its own histogram, and the histograms are added up with Merge.
type Histogram struct {
	counts [buckets]uint32
	total  uint64
}

// Record counts one duration.
func (h *Histogram) Record(d time.Duration) {
	h.counts[bucket(d)]++
	h.total++
}

// Count returns the number of recorded durations.
func (h *Histogram) Count() uint64 { return h.total }

// Merge adds the counts of other to h.
func (h *Histogram) Merge(other *Histogram) {
	for i, c := range other.counts {
		h.counts[i] += c
	}
	h.total += other.total
}

// Quantile returns the middle of the bucket that holds the q-quantile, or 0 if the histogram is empty.
func (h *Histogram) Quantile(q float64) time.Duration {
	if h.total == 0 {
		return 0
	}
	rank := uint64(q*float64(h.total-1)) + 1
	var seen uint64
	for i, c := range h.counts {
		if seen += uint64(c); seen >= rank {
			return middle(i)
		}
	}
	return middle(buckets - 1)
}

// bucket returns the index of d's bucket. Below 2^minExp ns, all buckets have the same width. From there on, the range between two
// consecutive powers of two is divided into 64 buckets.
func bucket(d time.Duration) int {
	if d < 1<<minExp {
		return int(max(d, 0)) >> (minExp - subBits)
	}
	exp := bits.Len64(uint64(d)) - 1
	if exp >= maxExp {
		return buckets - 1
	}
	return (exp-minExp+1)<<subBits + int(uint64(d)>>(exp-subBits))&(sub-1)
}

func middle(i int) time.Duration {
	if i < sub {
		return time.Duration(i<<(minExp-subBits) + 1<<(minExp-subBits-1))
	}
	exp := i>>subBits - 1 + minExp
	width := uint64(1) << (exp - subBits)
	return time.Duration(uint64(1)<<exp + uint64(i&(sub-1))*width + width/2)
}
