package stats

import (
	"math"
	"slices"
)

// Spread holds the median, minimum and maximum of a set of values.
type Spread struct {
	Median float64 `json:"median"`
	Min    float64 `json:"min"`
	Max    float64 `json:"max"`
	N      int     `json:"n"`
}

// Of returns the spread of the values. It skips NaN, which marks a failed round. N is 0 if no value remains.
func Of(values []float64) Spread {
	kept := make([]float64, 0, len(values))
	for _, v := range values {
		if !math.IsNaN(v) {
			kept = append(kept, v)
		}
	}
	if len(kept) == 0 {
		return Spread{}
	}
	slices.Sort(kept)
	mid := len(kept) / 2
	median := kept[mid]
	if len(kept)%2 == 0 {
		median = (kept[mid-1] + kept[mid]) / 2
	}
	return Spread{Median: median, Min: kept[0], Max: kept[len(kept)-1], N: len(kept)}
}

// Ratio returns the spread of a[i]/b[i]. It pairs the figures by round, because the machine's speed drifts over time.
// It skips rounds with a missing figure or a zero divisor.
func Ratio(a, b []float64) Spread {
	ratios := make([]float64, 0, min(len(a), len(b)))
	for i := range min(len(a), len(b)) {
		if b[i] != 0 {
			ratios = append(ratios, a[i]/b[i])
		}
	}
	return Of(ratios)
}
