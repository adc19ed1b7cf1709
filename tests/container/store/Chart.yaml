# The chart of an application. test_chart.py copies the chart of kvorum into charts/.
apiVersion: v2
name: store
version: 1.0.0
dependencies: [{name: kvorum, version: "*"}]
