package config

import "fmt"

// maxSamplingRate is the sampling rate at which every request is traced.
const maxSamplingRate = 1_000_000

func (f *flags) tracing(o *Options) {
	f.begin("Distributed tracing")
	f.boolean(&o.EnableDistributedTracing, "enable-distributed-tracing", "Send spans of requests to an OpenTelemetry collector.")
	f.text(&o.DistributedTracingAddress, "distributed-tracing-address", "The collector, as host:port. It must accept OTLP over gRPC, without TLS.")
	f.text(&o.DistributedTracingServiceName, "distributed-tracing-service-name", "The service.name of the spans. Use the same value on all servers.")
	f.text(&o.DistributedTracingInstanceID, "distributed-tracing-instance-id", "The service.instance.id of the spans. Use a different value on each server.")
	f.int(&o.DistributedTracingSamplingRate, "distributed-tracing-sampling-rate",
		"How many requests per million start a trace. A request that is already part of a trace follows the client's sampling decision.")
}

// validateTracing begins its message like etcd's, including the spelling.
func (o *Options) validateTracing() error {
	rate := o.DistributedTracingSamplingRate
	if !o.EnableDistributedTracing || rate >= 0 && rate <= maxSamplingRate {
		return nil
	}
	want := "positive"
	if rate > 0 {
		want = fmt.Sprint("less than ", maxSamplingRate)
	}
	return fmt.Errorf("distributed tracing configurition is not valid: (tracing sampling rate must be %s): "+
		"give --distributed-tracing-sampling-rate a number from 0 to %d", want, maxSamplingRate)
}
