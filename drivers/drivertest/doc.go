// Package drivertest tests the contract of package drivers. Every driver must pass Run, also with the race detector.
//
//	func TestContract(t *testing.T) {
//		drivertest.Run(t, drivertest.Harness{New: …, Open: …, Doubt: …})
//	}
//
// After each test, the log must hold exactly the acknowledged entries, before and after it is reopened. All read methods must
// agree. If the driver has a Check method, Check must report no problem.
//
// No test depends on timing. Kills and concurrent scrubs happen at random moments, and a correct driver always passes.
// With go test -short the suite kills fewer processes, and its largest batch is smaller.
// The random data has a fixed seed. The variable TEST_SEED selects another one.
package drivertest
