package tracing

import (
	"context"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/spans"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/collector"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

func open(t *testing.T, c *collector.Collector, perMillion int) (*Tracer, *testlog.Log) {
	log := new(testlog.Log)
	tracer, err := Open(Options{Address: c.Address, PerMillion: perMillion, Logger: log.Logger()})
	assert.OK(t, err)
	tracer.grace = time.Hour
	return tracer, log
}

func TestCloseSendsTheLastSpans(t *testing.T) {
	c := collector.Start(t, nil)
	t.Setenv("OTEL_BSP_SCHEDULE_DELAY", "3600000")
	tracer, _ := open(t, c, 1e6)
	ctx, end := tracer.Continue(t.Context(), spans.Remote{}, "/s/m")
	for range 1000 {
		spans.Start(ctx).End(spans.ReadValues)
	}
	end(status.Error(codes.Unavailable, "\xff"))
	tracer.Close()
	got := c.Spans()
	assert.Equal(t, len(got), spans.MaxSteps+1)
	assert.Equal(t, got[spans.MaxSteps].Attribute("rpc.response.status_code").GetStringValue(), "UNAVAILABLE")
	assert.Equal(t, got[spans.MaxSteps].Status.Message, `"\xff"`)
}

func TestFailuresAreLoggedOnceAMinute(t *testing.T) {
	c := collector.Start(t, func(context.Context) error { return status.Error(codes.Unimplemented, "no traces here") })
	tracer, log := open(t, c, 1e6)
	began := time.Now()
	await.Until(t, "several exports", func() bool {
		_, end := tracer.Continue(t.Context(), spans.Remote{}, "/s/m")
		end(nil)
		return c.Exports.Load() > 3
	})
	tracer.Close()
	if n := strings.Count(log.String(), "no traces here"); n < 1 || n > 1+int(time.Since(began)/time.Minute) {
		t.Errorf("%d lines: %s", n, log)
	}
}

func TestRateIsPerMillion(t *testing.T) {
	tracer, _ := open(t, collector.Start(t, nil), 100_000)
	defer tracer.Close()
	sampled := 0
	for range 10_000 {
		if tracer.begin(incoming{t.Context()}, "/s/m") != nil {
			sampled++
		}
	}
	if sampled < 700 || sampled > 1300 { // ten standard deviations
		t.Errorf("%d of 10,000 calls are sampled, want about 1,000", sampled)
	}
}

func TestValid(t *testing.T) {
	long := strings.Repeat("k", maxText-1)
	for in, want := range map[string]string{"": "", "/ä\x00": "/ä\x00", "a\xff": `"a\xff"`, long + "k": long + "k", long + "ä": long + "…"} {
		assert.Equal(t, valid(in), want)
	}
}
