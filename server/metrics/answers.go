package metrics

import "github.com/keelson-io/keelson/internal/node/budget"

// addAnswers adds the metrics of the budget for answers. They are all 0 if b is nil.
func addAnswers(f *set, b *budget.Budget) {
	f.gauge("keelson_answer_budget_bytes", "The memory budget for large responses (--answer-budget-bytes). 0 if there is no limit.", func() float64 { return float64(b.Stats().Bytes) })
	f.gauge("keelson_answer_budget_used_bytes", "The part of the memory budget that large responses use while they are built and sent.", func() float64 { return float64(b.Stats().Used) })
	f.gauge("keelson_answer_budget_waiting_requests", "The number of requests that are waiting because the memory budget for large responses is used up.", func() float64 { return float64(b.Stats().Waiting) })
	f.counter("keelson_answer_budget_waits_total", "The total number of requests that had to wait because the memory budget for large responses was used up.", func() float64 { return float64(b.Stats().Waits) })
	f.counter("keelson_answer_budget_cutoffs_total", "The total number of clients that were disconnected because they did not read a large response.", func() float64 { return float64(b.Stats().CutOffs) })
}
