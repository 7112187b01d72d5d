// Package quota is a server's part of the quotas by prefix. It limits the write rate, reports the use of quotas, and words and counts
// the refusals. The quotas themselves are in the log, and package mvcc enforces their limits of bytes and keys.
//
// # The write rate
//
//	QR1 A server counts the puts of its own clients, before it commits or forwards them. The leader does not count them again. So a
//	    waiting put holds up neither the commit loop nor the stream to the leader.
//	QR2 A scope may be one second ahead of its rate. A request goes on when its scopes are within that second, whatever its own size.
//	    So in t seconds a scope gets at most t+1 seconds' worth of bytes, and one more request.
//	QR3 A request waits at most maxWait. The waiting requests have at most maxScopeWaiting bytes in one scope, and maxWaiting bytes in
//	    all. A refused request uses none of the rate.
//	QR4 A Guard tracks at most maxBuckets scopes. While all of them are busy, further scopes share one bucket for each quota.
//	QR5 Kubernetes' leases, its other reserves and its deletions do not wait behind ordinary puts. Each of these lanes counts as a scope
//	    of its own in QR2 to QR4.
//
// # Concurrency
//
// A Guard is safe for concurrent use. It has no goroutine.
package quota
