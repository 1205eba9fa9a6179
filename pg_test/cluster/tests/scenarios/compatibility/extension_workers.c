/* A background worker that is never restarted and has its own signal handlers, like a job scheduler. It repeats one statement. */
#include "postgres.h"

#include "access/xact.h"
#include "executor/spi.h"
#include "miscadmin.h"
#include "postmaster/bgworker.h"
#include "postmaster/interrupt.h"
#include "utils/guc.h"
#include "utils/snapmgr.h"

PG_MODULE_MAGIC;

PGDLLEXPORT void tick(Datum reloads)
{
	pqsignal(SIGHUP, SignalHandlerForConfigReload);
	pqsignal(SIGTERM, SignalHandlerForShutdownRequest);
	BackgroundWorkerUnblockSignals();
	BackgroundWorkerInitializeConnection("postgres", NULL, 0);
	for (; !ShutdownRequestPending; pg_usleep(100000))
	{
		if (DatumGetBool(reloads))
			ProcessConfigFile(PGC_SIGHUP);
		StartTransactionCommand();
		SPI_connect();
		PushActiveSnapshot(GetTransactionSnapshot());
		SPI_execute(MyBgworkerEntry->bgw_extra, false, 0);
		SPI_finish();
		PopActiveSnapshot();
		CommitTransactionCommand();
	}
}

/* start_worker(statement cstring, reloads bool) returns the process ID. */
PG_FUNCTION_INFO_V1(start_worker);
Datum start_worker(PG_FUNCTION_ARGS)
{
	BackgroundWorker worker = {
		.bgw_name = "ticker", .bgw_type = "ticker", .bgw_library_name = "../ticker", .bgw_function_name = "tick",
		.bgw_flags = BGWORKER_SHMEM_ACCESS | BGWORKER_BACKEND_DATABASE_CONNECTION,
		.bgw_start_time = BgWorkerStart_RecoveryFinished, .bgw_restart_time = BGW_NEVER_RESTART,
		.bgw_main_arg = PG_GETARG_DATUM(1), .bgw_notify_pid = MyProcPid
	};
	BackgroundWorkerHandle *handle;
	pid_t pid;

	strlcpy(worker.bgw_extra, PG_GETARG_CSTRING(0), BGW_EXTRALEN);
	if (!RegisterDynamicBackgroundWorker(&worker, &handle) || WaitForBackgroundWorkerStartup(handle, &pid) != BGWH_STARTED)
		elog(ERROR, "could not start the worker");
	PG_RETURN_INT32(pid);
}
