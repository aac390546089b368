# The image for compose.yaml and statefulset.yaml. Build it from the repository root:
#   docker build -t service -f examples/deploy/Dockerfile .
FROM python:3.13-slim
WORKDIR /service
COPY pyproject.toml README.md LICENSE ./
COPY replikv replikv
RUN pip install --no-cache-dir .
COPY examples/service.py examples/deploy/remove.py ./
CMD ["python", "service.py"]
